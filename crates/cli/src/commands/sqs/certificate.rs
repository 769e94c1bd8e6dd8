//! The certificate of a front end, which follows its files.

use std::{path::Path, sync::Arc};

use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::sync::watch;

use super::watched::Watched;
use crate::support::output::{Failure, Outcomes, note};

/// Reads a chain and its key. A task keeps the result up to date.
pub(super) fn follow(chain: &Path, key: &Path) -> Outcomes<watch::Receiver<Arc<ServerConfig>>> {
    let mut files = Watched::open([chain, key])?;
    let (sender, receiver) = watch::channel(config_of(&files, chain, key)?);
    let chain = chain.to_owned();
    let key = key.to_owned();
    tokio::spawn(async move {
        loop {
            files.changed().await;
            match config_of(&files, &chain, &key) {
                Ok(config) => {
                    sender.send_replace(config);
                    note("certificate reloaded; new connections use it");
                }
                Err(failure) => note(format!(
                    "warning: the previous certificate stays in use: {}",
                    failure.message
                )),
            }
        }
    });
    Ok(receiver)
}

fn config_of(files: &Watched<2>, chain: &Path, key: &Path) -> Outcomes<Arc<ServerConfig>> {
    let unusable = |path: &Path, why: String| {
        Failure::usage(
            format!("cannot use {}: {why}", path.display()),
            "give a chain of certificates and its key, as PEM",
        )
    };
    let [chain_text, key_text] = files.texts()?;
    let certificates = CertificateDer::pem_slice_iter(chain_text.as_bytes());
    let certificates = certificates.collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|error| unusable(chain, error.to_string()))?;
    if certificates.is_empty() {
        return Err(unusable(chain, "it has no certificate".into()));
    }
    let private = PrivateKeyDer::from_pem_slice(key_text.as_bytes());
    let private = private.map_err(|error| unusable(key, error.to_string()))?;
    let config = ServerConfig::builder_with_provider(swarmmq_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has suites for TLS 1.3");
    let config = config.with_no_client_auth().with_single_cert(certificates, private);
    config.map(Arc::new).map_err(|error| unusable(key, error.to_string()))
}

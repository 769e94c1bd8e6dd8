//! Reads and writes definitions as the metadata of their addresses, sealed.
//!
//! ```text
//!  0         1          13
//!  | mark u8 | nonce 12 | definition, AES-256-GCM | tag 16 | signature of the writer |
//! ```
//! The associated data are the mark and the address. The key derives from the routing key of the
//! prefix, which no node has, and no principal whose rules cover only a part of the prefix. So the
//! tag proves the origin, and the signature is not checked.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use swarmmq_client::{
    self as client, Address, AdminRequest, AdminResponse, Code, Metadata, SwarmMq,
    admin::{address::METADATA_BYTES_MAX, roster::METADATA_SIGNATURE_BYTES, watch::WATCHED_MARK},
};
use swarmmq_codec::Field;
use tokio::sync::OnceCell;

use crate::{
    definition::Definition,
    error::{Error, Refusal, unless},
    names::Names,
    random,
};

/// The mark of a definition that publishers do not need.
const UNWATCHED_MARK: u8 = 2;
const KEY_LABEL: &[u8] = b"swarmmq/exchange/v1";

/// The definitions of one virtual host.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) client: SwarmMq,
    pub(crate) names: Names,
    key: OnceCell<LessSafeKey>,
}

/// What an existing address holds.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) version: u64,
    /// `None`: nobody has declared it.
    pub(crate) definition: Option<Definition>,
}

impl Store {
    pub(crate) fn new(client: SwarmMq, names: Names) -> Self {
        Self { client, names, key: OnceCell::new() }
    }

    /// `None`: there is no such address. Cost: one round trip to the cluster shard.
    pub(crate) async fn read(&self, address: &Address) -> Result<Option<Stored>, Error> {
        let Some(metadata) = self.metadata(address).await? else { return Ok(None) };
        let definition = match metadata.content.is_empty() {
            true => None,
            false => Some(self.open(address, &metadata).await?),
        };
        Ok(Some(Stored { version: metadata.version, definition }))
    }

    pub(crate) async fn metadata(&self, address: &Address) -> Result<Option<Metadata>, Error> {
        let request = AdminRequest::MetadataGet { address: address.clone() };
        match unless(Code::NoSuchAddress, self.client.admin(request).await)? {
            None => Ok(None),
            Some(Some(AdminResponse::Metadata(metadata))) => Ok(Some(metadata)),
            Some(_) => Err(unexpected()),
        }
    }

    /// Replaces the definition that has `version`. False: it may be another one by now, so read
    /// it again.
    pub(crate) async fn write(
        &self,
        address: &Address,
        version: u64,
        definition: &Definition,
    ) -> Result<bool, Error> {
        let mark = if definition.is_watched() { WATCHED_MARK } else { UNWATCHED_MARK };
        let nonce = random::bytes::<NONCE_LEN>();
        let mut sealed = definition.to_bytes().to_vec();
        let once = Nonce::assume_unique_for_key(nonce);
        let sealing =
            self.key().await?.seal_in_place_append_tag(once, aad(mark, address), &mut sealed);
        sealing.expect("AES-GCM takes gigabytes");
        let content = [&[mark], &nonce[..], &sealed].concat();
        let bytes_max = METADATA_BYTES_MAX - METADATA_SIGNATURE_BYTES;
        if content.len() > bytes_max {
            let why = format!(
                "the arguments and bindings of {address} would have more than {bytes_max} bytes; \
                 use patterns, or several queues"
            );
            return Err(Refusal::PreconditionFailed.because(why));
        }
        let metadata = Metadata { version, content: content.into() };
        match self.client.set_metadata(address.as_str(), metadata).await {
            Err(client::Error::Failed { code: Code::NoSuchAddress, .. }) => Ok(false),
            result => Ok(result?),
        }
    }

    pub(crate) async fn open(
        &self,
        address: &Address,
        metadata: &Metadata,
    ) -> Result<Definition, Error> {
        open(self.key().await?, address, &metadata.content).ok_or_else(|| {
            Refusal::PreconditionFailed.because(format!(
                "the metadata of {address} is no queue or exchange of this release and prefix; \
                 upgrade this client, choose another prefix, or remove that address"
            ))
        })
    }

    async fn key(&self) -> Result<&LessSafeKey, Error> {
        let derive = async || {
            let prefix = &self.names.prefix;
            let routing = self.client.keys().await?.routing_key(prefix).ok_or_else(|| {
                let message =
                    format!("exchanges and queues need the rules use:{prefix} and admin:{prefix}");
                client::Error::Failed { code: Code::NotAllowed, message }
            })?;
            let key = UnboundKey::new(&AES_256_GCM, &routing.sign(&[KEY_LABEL]));
            Ok(LessSafeKey::new(key.expect("it has 32 bytes")))
        };
        self.key.get_or_try_init(derive).await
    }
}

fn open(key: &LessSafeKey, address: &Address, signed: &[u8]) -> Option<Definition> {
    let content = &signed[..signed.len().checked_sub(METADATA_SIGNATURE_BYTES)?];
    let (mark, rest) = content.split_first()?;
    let (nonce, sealed) = rest.split_first_chunk()?;
    let mut sealed = sealed.to_vec();
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let plain = key.open_in_place(nonce, aad(*mark, address), &mut sealed).ok()?;
    Definition::from_bytes(plain.to_vec().into()).ok()
}

fn aad(mark: u8, address: &Address) -> Aad<Vec<u8>> {
    Aad::from([&[mark], address.as_str().as_bytes()].concat())
}

pub(crate) fn unexpected() -> Error {
    let message = "the node has sent a response of another kind".to_owned();
    client::Error::Failed { code: Code::Malformed, message }.into()
}

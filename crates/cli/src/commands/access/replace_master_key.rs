//! `access replace-master-key`: puts a new master key in force while everything runs.
//!
//! Every file is written before the cluster hears of the key, so no outcome loses one.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use swarmmq_admin::roster::{Members, Roster};
use swarmmq_client::SwarmMq;
use swarmmq_operate::master_key::Operator;
use swarmmq_protocol::{
    principal::{PrincipalName, ROOT},
    time::format_duration,
};
use swarmmq_seal::{ClientCertificate, ClientKeyring, Identity, RosterError, Rotation};
use zeroize::Zeroizing;

use super::change::{await_confirmations, unfit};
use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    keyring_edit::Edit,
    keyrings,
    master_key::MasterKeyArgs,
    output::{Failure, Outcomes, note, print, print_line},
    parse,
    random::private_key,
    roster::{self, Change, Terms},
};

/// Arguments of `access replace-master-key`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReplaceArgs {
    /// Where to write the new key; an existing file is never overwritten [default: it takes the
    /// place of the file with the old one]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Others have the old key: replace all keyrings too, and take back what they have changed in
    /// principals and rules
    #[arg(long, requires = "keyrings")]
    stolen: bool,
    /// Where to write those keyrings, as NAME.keyring
    #[arg(long, value_name = "DIR", requires = "stolen")]
    keyrings: Option<PathBuf>,
    /// How long the previous keyrings stay valid; that of root ends at once
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10m", requires = "stolen")]
    overlap: Duration,
}

/// The principals after a theft, and their new keyrings.
struct Handout {
    members: Members,
    files: Vec<(PathBuf, Zeroizing<String>)>,
}

fn keyring_file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.keyring"))
}

impl ReplaceArgs {
    /// Connects with the old master key, and replaces it.
    pub(super) async fn run(
        &self,
        master: &MasterKeyArgs,
        target: &Target,
        as_json: bool,
    ) -> Outcomes<u8> {
        let options = target.options(CONNECT_TIME_MAX)?;
        let own = options.keyring.clone();
        let old = master.load(&own).await?;
        let (written, key_file) = self.key_files(&old)?;
        let client =
            old.connect(options, async |options| target.connect_with(options).await).await?;
        let present = roster::state(&client).await?.roster;
        if !present.has_scheme_2() {
            return Err(RosterError::FirstScheme.into());
        }
        let (new, key_text) = old.successor()?;
        let mut files = vec![(written.clone(), key_text)];
        let mut members = None;
        if let Some(directory) = &self.keyrings {
            let model = own.with_oldest_roster(new.public_key(), present.version() + 1);
            let handout =
                self.hand_out(&model, &present, trusted_members(&old, &present)?, directory)?;
            files.extend(handout.files);
            members = Some(handout.members);
        }

        let change = self.put_in_force(&new, &client, members.as_ref(), &files).await?;
        if written != key_file {
            fs::rename(&written, &key_file).map_err(|error| {
                let hint =
                    format!("move it to {}, then `swarmmq access rotate`", key_file.display());
                Failure::local(
                    format!("the new master key stays in {}: {error}", written.display()),
                    hint,
                )
            })?;
        }
        if let Some(directory) = self.keyrings.as_ref().filter(|_| own.principal() == ROOT) {
            adopt_root_keyring(target, &keyring_file(directory, ROOT));
        }
        // This roster no longer accepts metadata that the old key has signed.
        let last =
            new.change(&client, &Rotation::None.into(), |_| Ok(())).await.map_err(|failure| {
                let hint = format!(
                    "the key in {} is in force; `swarmmq access rotate` completes the change",
                    key_file.display()
                );
                Failure { hint, ..failure }
            })?;

        let mut result = json!({
            "changed": true,
            "roster": last.new.version(),
            "master_key": key_file,
            "keyrings": Vec::from_iter(files[1..].iter().map(|(path, _)| path)),
        });
        let mut lines = self.summary(&key_file, &change);
        lines.extend(await_confirmations(&client, &last, &mut result).await);
        client.close().await;
        if as_json {
            print(&result);
        } else {
            lines.into_iter().for_each(print_line);
            note(format!(
                "next: renew your copies of the master key and of {}",
                new.roster_file.display()
            ));
        }
        Ok(0)
    }

    /// Where the new key is written at first, and where it stays.
    fn key_files(&self, old: &Operator) -> Outcomes<(PathBuf, PathBuf)> {
        let (written, kept) = match (&self.out, &old.key_file) {
            (Some(out), _) => (out.clone(), out.clone()),
            (None, Some(file)) => (file.with_added_extension("new"), file.clone()),
            (None, None) => {
                let message = "the master key comes from a command; nothing was changed";
                return Err(Failure::usage(message, "give a file for the new one with --out"));
            }
        };
        Ok((written, kept))
    }

    /// Gives each of the `trusted` members a new key and a keyring.
    fn hand_out(
        &self,
        model: &ClientKeyring,
        present: &Roster,
        trusted: Members,
        directory: &Path,
    ) -> Outcomes<Handout> {
        fs::create_dir_all(directory).map_err(|error| {
            let message = format!("cannot create {}: {error}", directory.display());
            Failure::local(message, "check the path and its permissions")
        })?;
        let mut handout = Handout { members: trusted, files: Vec::new() };
        for (name, member) in &mut handout.members {
            // A key that was revoked from another machine must not come back.
            let is_in_force =
                present.contents.members.get(name).is_some_and(|it| it.key == member.key);
            let overlaps = is_in_force && name != ROOT && !self.overlap.is_zero();
            let key = private_key();
            member.previous_key = overlaps.then_some(member.key);
            member.key = key.public();
            // The names that `certs issue --client` gives.
            let certificate = member.needs_certificate.then(|| ClientCertificate {
                certificate: format!("client-{name}.pem").into(),
                key: format!("client-{name}.key").into(),
            });
            let principal = PrincipalName::parse(name).ok();
            let text = model.text_for(principal.as_ref(), Identity::Key(key), certificate);
            handout.files.push((keyring_file(directory, name), text.map_err(unfit)?));
        }
        Ok(handout)
    }

    /// Writes the `files`, and lets the `new` key sign its first roster. If that fails for certain,
    /// the files are removed.
    async fn put_in_force(
        &self,
        new: &Operator,
        client: &SwarmMq,
        members: Option<&Members>,
        files: &[(PathBuf, Zeroizing<String>)],
    ) -> Outcomes<Change> {
        let key_file = files[0].0.display();
        let unsure = format!(
            "`swarmmq access rotate --master-key-file {key_file}` works if that key is in force; otherwise delete the new files, and run this command again"
        );
        if files[0].0.exists() {
            return Err(Failure::local(format!("{key_file} exists; nothing was changed"), unsure));
        }
        keyrings::write_all(files)?;
        let terms = Terms { overlap: self.overlap, ..Rotation::All.into() };
        let edit = |all: &mut Members| {
            members.iter().for_each(|members| all.clone_from(members));
            Ok(())
        };
        new.change(client, &terms, edit).await.map_err(|failure| {
            let is_in_force =
                |roster: Option<Roster>| roster.is_some_and(|it| it.master == new.public_key());
            if failure.unknown || new.remembered().map_or(true, is_in_force) {
                return Failure { hint: unsure, ..failure };
            }
            files.iter().for_each(|(path, _)| keyrings::take_back(path));
            failure
        })
    }

    fn summary(&self, key_file: &Path, change: &Change) -> Vec<String> {
        let mut lines = vec![format!(
            "{}: the new master key; the old one admits nobody, and opens no message that is sealed from now on",
            key_file.display()
        )];
        if let Some(directory) = &self.keyrings {
            let names = Vec::from_iter(change.new.contents.members.keys().map(String::as_str));
            lines.push(format!(
                "{}: the new keyrings of {}",
                directory.display(),
                names.join(", ")
            ));
            lines.push(format!(
                "the previous keyrings are accepted for {}, except that of root",
                format_duration(self.overlap)
            ));
        }
        lines
    }
}

/// The members after the last change from this machine. A thief may have made later ones.
fn trusted_members(operator: &Operator, present: &Roster) -> Outcomes<Members> {
    let shown = &present.contents.members;
    let Some(remembered) = operator.remembered()? else {
        note(format!(
            "warning: without {}, the rules of the cluster stay as they are\n  next: check `swarmmq access ls`",
            operator.roster_file.display()
        ));
        return Ok(shown.clone());
    };
    let trusted = remembered.contents.members;
    for (name, member) in shown {
        match trusted.get(name) {
            None => note(format!("{name} was not added on this machine, and is removed")),
            Some(own) if own.rules != member.rules => {
                note(format!("{name} gets back the rules that it was given on this machine"));
            }
            Some(_) => {}
        }
    }
    for name in trusted.keys().filter(|name| !shown.contains_key(*name)) {
        note(format!("{name} was not removed on this machine, and is back without quotas"));
    }
    Ok(trusted)
}

/// Replaces the operator's keyring by the `new` one of root. The change is made, so a failure is
/// only a warning.
fn adopt_root_keyring(target: &Target, new: &Path) {
    let adopt = || {
        let text = keyrings::load_keyring(&new.to_string_lossy())?.to_text();
        Edit::of_client(&target.keyring_path()?)?.finish(&text)
    };
    if let Err(failure) = adopt() {
        note(format!("warning: {}\n  next: use {}", failure.message, new.display()));
    }
}

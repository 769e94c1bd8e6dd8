//! `access replace-master-key`: puts a new master key in force while everything runs.
//!
//! Every file is written before the cluster hears of the key, so no outcome loses one. A further
//! run completes one that was interrupted.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use swarmmq_admin::roster::{Members, Roster};
use swarmmq_client::SwarmMq;
use swarmmq_operate::master_key::{Operator, is_wrong_key, successor_file};
use swarmmq_protocol::{
    principal::{PrincipalName, ROOT},
    time::format_duration,
};
use swarmmq_seal::{ClientCertificate, ClientKeyring, Identity, RosterError, Rotation};
use zeroize::Zeroizing;

use super::{
    change::{await_confirmations, unfit},
    schedules::name_schedules,
};
use crate::support::{
    consent::Consent,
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
    #[command(flatten)]
    consent: Consent,
}

const AGAIN: &str =
    "run the same command again, and delete no file: it finds out which key is in force";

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
        let connect = async |options| target.connect_with(options).await;
        let interrupted = master.source().load_successor(&own, self.out.as_deref())?;
        if let Some(new) = &interrupted {
            match new.connect(options.clone(), connect).await {
                Ok(client) => return self.resume(new, client, target, as_json).await,
                Err(failure) if is_wrong_key(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }
        let old = master.load(&own).await?;
        let (written, key_file) = self.key_files(&old)?;
        let client = old.connect(options, connect).await?;
        let present = roster::state(&client).await?.roster;
        if !present.has_scheme_2() {
            return Err(RosterError::FirstScheme.into());
        }
        if interrupted.is_some() && self.out.is_none() && present.master == old.public_key() {
            keyrings::take_back(&written);
        }
        let (new, key_text) = old.successor()?;
        let mut files = vec![(written.clone(), key_text)];
        let mut members = None;
        if let Some(directory) = &self.keyrings {
            let model = own.with_oldest_roster(new.public_key(), present.version() + 1);
            let trusted = trusted_members(&old, &present, self.consent).await?;
            let handout = self.hand_out(&model, &present, trusted, directory)?;
            files.extend(handout.files);
            members = Some(handout.members);
        }
        self.put_in_force(&new, &client, members.as_ref(), &files).await?;
        self.complete(&new, client, (&written, &key_file), target, as_json).await
    }

    /// Continues a run that has put the `new` key in force.
    async fn resume(
        &self,
        new: &Operator,
        client: SwarmMq,
        target: &Target,
        as_json: bool,
    ) -> Outcomes<u8> {
        let written = new.key_file.clone().expect("it was read from a file");
        let key_file = self.out.clone().unwrap_or_else(|| written.with_extension(""));
        note(format!("the key in {} is in force already", written.display()));
        if let Some(directory) = &self.keyrings {
            let root = roster::state(&client).await?.roster.contents.members[ROOT].key;
            let file = keyring_file(directory, ROOT);
            if !ClientKeyring::load(&file).is_ok_and(|it| it.private_key().public() == root) {
                let message = format!("{} is not the keyring of root that counts", file.display());
                let hint = "give the --keyrings of the interrupted run; if it had none, run this without --stolen first";
                return Err(Failure::usage(message, hint));
            }
        }
        self.complete(new, client, (&written, &key_file), target, as_json).await
    }

    /// Does all that follows once the `new` key is in force. Its file is moved last, so that a
    /// further run finds it.
    async fn complete(
        &self,
        new: &Operator,
        client: SwarmMq,
        (written, key_file): (&Path, &Path),
        target: &Target,
        as_json: bool,
    ) -> Outcomes<u8> {
        let is_root = target.options(CONNECT_TIME_MAX)?.keyring.principal() == ROOT;
        if let Some(directory) = self.keyrings.as_ref().filter(|_| is_root) {
            adopt_root_keyring(target, &keyring_file(directory, ROOT));
        }
        // This roster no longer accepts metadata that the old key has signed.
        let last = new.change(&client, &Rotation::None.into(), |_| Ok(())).await;
        let last = last.map_err(|failure| Failure { hint: AGAIN.to_owned(), ..failure })?;
        fs::rename(written, key_file).map_err(|error| {
            let message = format!("the new master key stays in {}: {error}", written.display());
            Failure::local(message, format!("move it to {}", key_file.display()))
        })?;

        let names = last.new.contents.members.keys();
        let directory = self.keyrings.as_deref();
        let keyrings = names.filter_map(|name| Some(keyring_file(directory?, name)));
        let mut result = json!({
            "changed": true,
            "roster": last.new.version(),
            "master_key": key_file,
            "keyrings": Vec::from_iter(keyrings),
        });
        let mut lines = self.summary(key_file, &last);
        lines.extend(await_confirmations(&client, &last, &mut result).await);
        if self.stolen {
            let heading = "these go on, and the thief may have set them, under any name:".into();
            lines.extend(name_schedules(&last.resealing, None, heading, &mut result));
        }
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
            (None, Some(file)) => (successor_file(file), file.clone()),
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
        if let Some((path, _)) = files.iter().find(|(path, _)| path.exists()) {
            let message = format!("{} exists; nothing was changed", path.display());
            let hint = "choose another --out or --keyrings; files with keys are never overwritten";
            return Err(Failure::local(message, hint));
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
                return Failure { hint: AGAIN.to_owned(), ..failure };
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
async fn trusted_members(
    operator: &Operator,
    present: &Roster,
    consent: Consent,
) -> Outcomes<Members> {
    let shown = &present.contents.members;
    let Some(remembered) = operator.remembered()? else {
        let file = operator.roster_file.display();
        let names = Vec::from_iter(shown.keys().cloned());
        note(format!("{file} is missing or older than this master key, so a thief's changes stay"));
        consent.confirm(format!("give new keyrings to {}", names.join(", "))).await?;
        return Ok(shown.clone());
    };
    let trusted = remembered.contents.members;
    let mut changes = Vec::new();
    for (name, member) in shown {
        match trusted.get(name) {
            None => changes.push(format!("remove {name}, which was not added on this machine")),
            Some(own) if own.rules != member.rules => {
                changes.push(format!("give {name} back the rules that it got on this machine"));
            }
            Some(_) => {}
        }
    }
    for name in trusted.keys().filter(|name| !shown.contains_key(*name)) {
        changes.push(format!("bring {name} back without quotas, which was not removed here"));
    }
    if !changes.is_empty() {
        consent.confirm(changes.join("; ")).await?;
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

//! The subcommands of `access` that need the master key: they sign the next roster.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use serde_json::{Value, json};
use swarmmq_admin::{
    access::{QuotaChanges, Rule, Rules},
    roster::{Confirmations, Member, Members},
};
use swarmmq_client::SwarmMq;
use swarmmq_operate::master_key::Operator;
use swarmmq_protocol::{
    key_pair::PublicKey,
    principal::{PrincipalName, ROOT},
    time::format_duration,
};
use swarmmq_seal::{ClientCertificate, ClientKeyring, Identity, KeyringError, Rotation, Trust};
use swarmmq_tls::Name;

use super::{
    groups, listed, no_such_principal,
    schedules::{name_schedules, report_resealing},
};
use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    keyrings,
    master_key::MasterKeyArgs,
    output::{Failure, Outcomes, counted, note, print, print_line},
    random::private_key,
    roster::{self, Change, Terms},
};

/// Addresses with exposed messages that the text names. JSON has all.
const ADDRESSES_SHOWN_MAX: usize = 20;

/// What a new keyring contains.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct KeyringArgs {
    /// The key that the principal has made with `swarmmq keys identity`; its keyring then expects
    /// the private one in NAME.key beside it
    #[arg(long, value_name = "KEY", requires = "out", value_parser = public_key)]
    public_key: Option<PublicKey>,
    /// The principal must also show this TLS certificate; the keyring stores the path, relative to
    /// the keyring's directory
    #[arg(long, value_name = "FILE", requires_all = ["certificate_key", "out"])]
    certificate: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "certificate")]
    certificate_key: Option<PathBuf>,
}

fn public_key(text: &str) -> Result<PublicKey, &'static str> {
    PublicKey::parse(text.trim())
        .ok_or("give the 128 hex digits that `swarmmq keys identity` prints")
}

/// A keyring that is yet to be written.
pub(super) struct NewKeyring {
    key: PublicKey,
    pub(super) lifts_certificate: bool,
    /// The operator's keyring, which gives all that is not the principal's own.
    model: ClientKeyring,
    name: Option<PrincipalName>,
    identity: Identity,
    certificate: Option<ClientCertificate>,
    out: PathBuf,
}

impl KeyringArgs {
    /// The keyring of `name`, or of root, in the cluster of `own`.
    pub(super) fn keyring(
        &self,
        own: &ClientKeyring,
        name: Option<&PrincipalName>,
        out: &Path,
    ) -> Outcomes<NewKeyring> {
        if out.exists() {
            return Err(Failure::local(
                format!("{} exists; nothing was changed", out.display()),
                "choose another --out; keyrings are never overwritten",
            ));
        }
        let paths = self.certificate.clone().zip(self.certificate_key.clone());
        let certificate = paths.map(|(certificate, key)| ClientCertificate { certificate, key });
        let owner = name.map_or(ROOT, PrincipalName::as_str);
        certificate.iter().try_for_each(|paths| check(own, owner, &paths.beside(out)))?;
        let (key, identity) = match self.public_key {
            Some(key) => (key, Identity::File(format!("{owner}.key").into())),
            None => {
                let key = private_key();
                (key.public(), Identity::Key(key))
            }
        };
        own.text_for(name, identity.clone(), certificate.clone()).map_err(unfit)?;
        Ok(NewKeyring {
            key,
            lifts_certificate: false,
            model: own.clone(),
            name: name.cloned(),
            identity,
            certificate,
            out: out.to_owned(),
        })
    }
}

pub(super) fn unfit(error: KeyringError) -> Failure {
    Failure::usage(error.to_string(), "see `swarmmq access --help`")
}

impl NewKeyring {
    fn has_certificate(&self) -> bool {
        self.certificate.is_some()
    }

    /// Writes it for the next roster of the cluster.
    async fn write(&self, operator: &Operator, client: &SwarmMq) -> Outcomes<()> {
        let roster = roster::state(client).await?.roster;
        let mut model = self.model.clone();
        if roster.has_scheme_2() {
            model = model.with_oldest_roster(operator.public_key(), roster.version() + 1);
        }
        let text =
            model.text_for(self.name.as_ref(), self.identity.clone(), self.certificate.clone());
        keyrings::write(&self.out, text.map_err(unfit)?.as_bytes())
    }
}

/// Checks that nodes will accept the certificate for `name`, before the principal is created.
fn check(keyring: &ClientKeyring, name: &str, paths: &ClientCertificate) -> Outcomes<()> {
    let Trust::Authorities(authorities) = keyring.trust() else {
        return Err(Failure::usage(
            "this keyring trusts no certificate authority, so the cluster does not check client certificates",
            "omit --certificate, or set up TLS first: `swarmmq certs init --out DIR`",
        ));
    };
    let identity =
        swarmmq_tls::Identity::load_for(&paths.certificate, &paths.key, authorities.as_bytes())
            .map_err(|error| Failure::usage(error.to_string(), error.hint()))?;
    if *identity.name() == Name::Client(name.to_owned()) {
        return Ok(());
    }
    let (file, of) = (paths.certificate.display(), identity.name());
    Err(Failure::usage(
        format!("{file} is the certificate of {of}, not of {name}; nothing was changed"),
        "create one with `swarmmq certs issue --ca DIR --client NAME`",
    ))
}

/// A change of one principal, or new keys for all.
pub(super) enum Edit {
    Add(PrincipalName, Rules, QuotaChanges, NewKeyring),
    Allow(PrincipalName, Rules),
    /// The rules are listed by argument: `use` stands for three.
    Deny(PrincipalName, Vec<(String, Rules)>),
    /// With a keyring, the previous key is accepted for this time.
    Rotate(String, Option<NewKeyring>, Duration),
    RotateAll,
    Remove(PrincipalName),
}

impl Edit {
    fn name(&self) -> Option<&str> {
        match self {
            Self::Add(name, ..)
            | Self::Allow(name, _)
            | Self::Deny(name, _)
            | Self::Remove(name) => Some(name.as_str()),
            Self::Rotate(name, ..) => Some(name),
            Self::RotateAll => None,
        }
    }

    fn keyring(&self) -> Option<&NewKeyring> {
        match self {
            Self::Add(.., keyring) => Some(keyring),
            Self::Rotate(_, keyring, _) => keyring.as_ref(),
            _ => None,
        }
    }

    fn terms(&self) -> Terms {
        match self {
            Self::Add(name, _, quotas, _) => {
                Terms { quotas: vec![(name.clone(), quotas.clone())], ..Rotation::None.into() }
            }
            Self::Rotate(name, _, overlap) => {
                Terms { overlap: *overlap, ..Rotation::Of(name.clone()).into() }
            }
            Self::RotateAll => Rotation::All.into(),
            _ => Rotation::None.into(),
        }
    }

    fn apply(&self, members: &mut Members) -> Outcomes<()> {
        let Some(name) = self.name() else { return Ok(()) };
        match (self, members.get_mut(name)) {
            (Self::Add(_, rules, _, keyring), None) => {
                let member = Member::new(keyring.key, rules.clone());
                members.insert(
                    name.into(),
                    Member { needs_certificate: keyring.has_certificate(), ..member },
                );
            }
            (Self::Add(..), Some(_)) => {
                let hint = format!(
                    "choose another name; `swarmmq access rotate {name} --out FILE` makes a new keyring"
                );
                return Err(Failure::new(1, "exists", format!("principal {name} exists"), hint));
            }
            (_, None) => return Err(no_such_principal(name)),
            (Self::Allow(_, rules), Some(member)) => member.rules.0.extend(rules.0.iter().cloned()),
            (Self::Deny(_, given), Some(member)) => deny(name, &mut member.rules, given)?,
            (Self::Rotate(_, Some(keyring), overlap), Some(member)) => {
                if member.needs_certificate
                    && !keyring.has_certificate()
                    && !keyring.lifts_certificate
                {
                    let message = format!("{name} must show a certificate; nothing was changed");
                    return Err(Failure::usage(
                        message,
                        "give --certificate and --certificate-key, or --no-certificate",
                    ));
                }
                if member.keys().any(|key| key == keyring.key) {
                    let message = format!("{name} has this key already; nothing was changed");
                    return Err(Failure::usage(message, "make a new one: `swarmmq keys identity`"));
                }
                if member.previous_key.is_some() && !overlap.is_zero() {
                    let message = format!(
                        "the previous keyring of {name} is still accepted; nothing was changed"
                    );
                    return Err(Failure::new(
                        1,
                        "exists",
                        message,
                        "wait until that ends, or end both with --overlap 0",
                    ));
                }
                member.previous_key = (!overlap.is_zero()).then_some(member.key);
                (member.key, member.needs_certificate) = (keyring.key, keyring.has_certificate());
            }
            (Self::Remove(_), Some(_)) => _ = members.remove(name),
            (Self::Rotate(_, None, _) | Self::RotateAll, Some(_)) => {}
        }
        Ok(())
    }

    /// Connects with the master key, and carries it out.
    pub(super) async fn run(
        &self,
        master: &MasterKeyArgs,
        target: &Target,
        as_json: bool,
    ) -> Outcomes<u8> {
        let options = target.options(CONNECT_TIME_MAX)?;
        let operator = master.load(&options.keyring).await?;
        let client =
            operator.connect(options, async |options| target.connect_with(options).await).await?;
        self.carry_out(&operator, &client, as_json).await?;
        client.close().await;
        Ok(0)
    }

    /// Changes the roster through a `client` of the master key, and prints what has changed.
    pub(super) async fn carry_out(
        &self,
        operator: &Operator,
        client: &SwarmMq,
        as_json: bool,
    ) -> Outcomes<()> {
        let left_groups = match self {
            Self::Remove(name) => groups::of_principal(client, name).await?,
            _ => None,
        };
        // First, so that no principal exists without its keyring.
        if let Some(keyring) = self.keyring() {
            keyring.write(operator, client).await?;
        }
        let change = operator.change(client, &self.terms(), |members| self.apply(members)).await;
        let change = change.map_err(|failure| self.abandon(failure))?;
        let owes_rotation = change.new.contents.edition.owes_rotation();
        if owes_rotation {
            note(
                "warning: the roster has no space for new keys, so with a disk or a backup the revoked ones still open new messages\n  next: `swarmmq access rotate`, once consumers have taken the messages of the ended key epochs",
            );
        }
        let mut result = json!({
            "principal": self.name(),
            "changed": true,
            "roster": change.new.version(),
            "keyring": self.keyring().map(|it| &it.out),
            "rotated": change.rotated(),
            "rotation_owed": owes_rotation,
        });
        let mut lines = self.summary(&change);
        if let Some(left) = &left_groups {
            result["groups"] = groups::to_json(left);
            lines.extend(groups::describe_left(left));
        }
        groups::closings(&change.old.contents.members, &change.new.contents.members)
            .into_iter()
            .for_each(note);
        if !change.rotated().is_empty() {
            self.follow_rotation(client, &change, &mut result, &mut lines).await;
        }
        lines.extend(report_resealing(&change.resealing, &mut result));
        if let Some(heading) = self.schedules_heading() {
            lines.extend(name_schedules(&change.resealing, self.name(), heading, &mut result));
        }
        if as_json {
            print(&result)
        } else {
            lines.into_iter().for_each(print_line)
        }
        Ok(())
    }

    /// Why the operator should look at the schedules of the principal.
    fn schedules_heading(&self) -> Option<String> {
        match self {
            Self::Rotate(name, Some(_), overlap) if overlap.is_zero() => Some(format!(
                "these go on as {name}; if its keyring was stolen, the thief may have set them:"
            )),
            Self::Remove(name) => Some(format!(
                "these tick no more; remove them, or a new principal named {name} would resume them:"
            )),
            _ => None,
        }
    }

    fn abandon(&self, failure: Failure) -> Failure {
        if !failure.unknown {
            self.keyring().iter().for_each(|keyring| keyrings::take_back(&keyring.out));
            return failure;
        }
        let hint = match self.keyring() {
            Some(NewKeyring { out, .. }) => format!(
                "if the cluster does not accept {}, delete that and run the command again",
                out.display()
            ),
            None => {
                "`swarmmq access ls` and `swarmmq access keys` show whether it was done".to_owned()
            }
        };
        Failure { hint, ..failure }
    }

    fn summary(&self, change: &Change) -> Vec<String> {
        let name = self.name().unwrap_or("all principals");
        let mut lines = vec![match (self.keyring(), self) {
            (Some(keyring), _) => format!(
                "{}: keyring of {name}; keep it secret; {name} also needs the servers (SWARMMQ_SERVERS)",
                keyring.out.display()
            ),
            (None, Self::Remove(_)) => format!("{name}: removed"),
            (None, _) => format!("{name}: changed; all nodes apply it within moments"),
        }];
        match self {
            Self::Rotate(_, Some(_), overlap) if !overlap.is_zero() => lines.push(format!(
                "the previous keyring is accepted for {}",
                format_duration(*overlap)
            )),
            Self::Deny(_, given) => {
                let gone = || given.iter().flat_map(|(_, rules)| &rules.0);
                let overlaps = |a: &Rule, b: &Rule| {
                    let shares_group = a.group.is_none() || b.group.is_none() || a.group == b.group;
                    a.verb == b.verb && shares_group && a.pattern.intersection(&b.pattern).is_some()
                };
                let rules = change.new.contents.members[name].rules.0.iter();
                let left = listed(rules.filter(|left| gone().any(|it| overlaps(left, it))));
                if !left.is_empty() {
                    note(format!("other rules still allow {name} some or all of that: {left}"));
                }
            }
            _ => {}
        }
        lines
    }

    /// Adds who seals with the new keys, and what the old ones still open. The change is made, so a
    /// failure is only a warning.
    async fn follow_rotation(
        &self,
        client: &SwarmMq,
        change: &Change,
        result: &mut Value,
        lines: &mut Vec<String>,
    ) {
        let mut senders = change.rotated();
        senders.retain(|name| change.new.contents.members.contains_key(*name));
        if !senders.is_empty() {
            lines.push(format!("new keys for what these send: {}", senders.join(", ")));
        }
        lines.extend(await_confirmations(client, change, result).await);
        let Some(name) = self.name() else { return };
        if change.rotated().contains(&name) {
            lines.push(format!(
                "with a disk or a backup, the old keys of {name} still open what it has sent"
            ));
        }
        let exposed = match change.exposed(client, name).await {
            Ok(exposed) => exposed,
            Err(it) => {
                return note(format!(
                    "warning: cannot count the messages that the old keys open: {}",
                    it.message
                ));
            }
        };
        result["exposed"] =
            exposed.iter().map(|(address, count)| (address.as_str(), *count)).collect();
        if !exposed.is_empty() {
            let messages = counted(exposed.values().sum(), "stored message");
            lines.push(format!(
                "of what {name} could consume, its old keys still open up to {messages}:"
            ));
            let shown = exposed.iter().take(ADDRESSES_SHOWN_MAX);
            lines.extend(shown.map(|(address, count)| format!("  {address}: {count}")));
            lines.extend(
                (exposed.len() > ADDRESSES_SHOWN_MAX).then(|| "  and more: see --json".into()),
            );
        }
    }
}

/// Waits until producers seal with the keys of `change`, and says which do. The change is made, so
/// a failure is only a warning.
pub(super) async fn await_confirmations(
    client: &SwarmMq,
    change: &Change,
    result: &mut Value,
) -> Option<String> {
    match change.confirmations(client).await {
        Ok(all) => Some(confirmations(change, &all, result)),
        Err(failure) => {
            note(format!("warning: producers may still use the old keys: {}", failure.message));
            None
        }
    }
}

/// Puts them into `result`, warns of those that lack, and returns the others in words.
fn confirmations(change: &Change, all: &Confirmations, result: &mut Value) -> String {
    let lacking = BTreeSet::from_iter(all.unconfirmed.iter().map(|(name, ..)| name));
    let members = change.new.contents.members.iter().filter(|(name, _)| !lacking.contains(name));
    let confirmed = members.filter(|(_, it)| it.keys().any(|key| all.confirmed.contains_key(&key)));
    let confirmed = Vec::from_iter(confirmed.map(|(name, _)| name.as_str()));
    let unconfirmed = all.unconfirmed.iter().map(|(name, node, source)| {
        note(format!("warning: a client of {name} from {source} at node {} has not confirmed them, and may still seal with the old keys", node.0));
        json!({"principal": name, "node": node.0, "source": source.to_string()})
    });
    result["unconfirmed"] = unconfirmed.collect();
    for node in &all.silent {
        note(format!(
            "warning: node {} does not respond; its clients may still seal with the old keys",
            node.0
        ));
    }
    result["silent_nodes"] = all.silent.iter().map(|node| node.0).collect();
    result["confirmed"] = json!(confirmed);
    match (&confirmed[..], lacking.is_empty() && all.silent.is_empty()) {
        ([], true) => "no producer is connected".to_owned(),
        ([], false) => "no producer has confirmed them".to_owned(),
        _ => format!("confirmed by the connected clients of: {}", confirmed.join(", ")),
    }
}

/// Removes rules. No rule forbids anything, so naming one that the principal lacks would leave the
/// access that the user wants to end.
fn deny(name: &str, has: &mut Rules, given: &[(String, Rules)]) -> Outcomes<()> {
    if let Some((text, _)) = given.iter().find(|(_, rules)| rules.0.is_disjoint(&has.0)) {
        let all = if has.0.is_empty() { "none".to_owned() } else { listed(has.0.iter()) };
        return Err(Failure::new(
            1,
            "no_such_rule",
            format!("{name} has no rule {text}; nothing was changed. Its rules: {all}"),
            format!(
                "name rules exactly. To narrow one, `swarmmq access allow {name}` the narrower rules, then deny the wide one"
            ),
        ));
    }
    has.0.retain(|rule| given.iter().all(|(_, rules)| !rules.0.contains(rule)));
    Ok(())
}

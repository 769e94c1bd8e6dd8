//! The clusters that a user has named, each with its servers and keyring, and the chosen one.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, ErrorKind},
    path::PathBuf,
    sync::OnceLock,
};

use serde::{Deserialize, Serialize};
use swarmmq_text::CONFIGURATION_BYTES_MAX;

use super::output::{Failure, Outcomes};

/// One cluster. It has no secrets.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Context {
    /// HOST:PORT, separated by commas.
    pub(crate) servers: String,
    /// Absolute path of the client keyring.
    pub(crate) keyring: String,
}

/// The content of the file.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Contexts {
    pub(crate) current: Option<String>,
    #[serde(default)]
    pub(crate) contexts: BTreeMap<String, Context>,
}

/// `None`: the user has no home directory.
fn path() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
    let base = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(base.join("swarmmq/contexts.toml"))
}

impl Contexts {
    /// The file as this process has first read it. So a command that connects several times stays
    /// with its cluster, whatever `context use` does meanwhile.
    pub(crate) fn at_start() -> Outcomes<&'static Self> {
        static READ: OnceLock<Contexts> = OnceLock::new();
        match READ.get() {
            Some(read) => Ok(read),
            None => Self::load().map(|all| READ.get_or_init(|| all)),
        }
    }

    pub(crate) fn load() -> Outcomes<Self> {
        let Some(path) = path() else { return Ok(Self::default()) };
        let unusable = |why: String| {
            let hint = "repair or delete the file, or give --servers and --keyring";
            Failure::local(format!("cannot use {}: {why}", path.display()), hint)
        };
        match swarmmq_text::read_file(&path, CONFIGURATION_BYTES_MAX) {
            Ok(text) => toml::from_str(&text).map_err(|error| unusable(error.message().to_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(unusable(error.to_string())),
        }
    }

    /// Replaces the file in one step.
    pub(crate) fn save(&self) -> Outcomes<()> {
        let path = path().ok_or_else(|| Failure::local("no home directory", "set HOME"))?;
        let new = path.with_extension(format!("{}.new", std::process::id()));
        let write = || -> io::Result<()> {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(&new, toml::to_string(self).map_err(io::Error::other)?)?;
            fs::rename(&new, &path)
        };
        write().map_err(|error| {
            Failure::local(
                format!("cannot write {}: {error}", path.display()),
                "check its permissions",
            )
        })
    }

    pub(crate) fn get(&self, name: &str) -> Outcomes<&Context> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::usage(
                format!("there is no context {name:?}"),
                "`swarmmq context ls` lists them",
            )
        })
    }
}

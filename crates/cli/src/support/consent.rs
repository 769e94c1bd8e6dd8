//! Asks before a command deletes, and refuses deletions that are only a side effect.

use std::io::{IsTerminal, Write};

use clap::Args;

use super::output::{Failure, Outcomes, note};

/// The option of every command that deletes.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct Consent {
    /// Delete without asking; without a terminal, nothing is deleted unless this is given
    #[arg(long, short = 'y')]
    yes: bool,
}

impl Consent {
    /// For the steps of a plan that the user has agreed to.
    pub(crate) const GIVEN: Self = Self { yes: true };

    /// Whether [`Consent::confirm`] will ask or refuse, so that the caller has to count first.
    pub(crate) fn is_needed(self) -> bool {
        !self.yes
    }

    /// Asks whether to do `action`, such as `remove 3 messages of jobs`. Fails unless the answer is
    /// yes, and always without a terminal. Connections stay alive meanwhile.
    pub(crate) async fn confirm(self, action: String) -> Outcomes<()> {
        let typed = tokio::task::spawn_blocking(move || self.confirm_blocking(&action));
        typed.await.expect("asking does not panic")
    }

    /// Like [`Consent::confirm`], for commands without a runtime.
    pub(crate) fn confirm_blocking(self, action: &str) -> Outcomes<()> {
        if !self.is_needed() {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            let message = format!("this would {action}; nothing was changed");
            let hint = "there is no terminal to ask on: to go ahead, add --yes";
            return Err(Failure::new(1, "not_confirmed", message, hint));
        }
        let prompt = format!("This will {action}. Type yes to continue:");
        note(&prompt);
        if !std::io::stderr().is_terminal()
            && let Ok(mut terminal) = std::fs::File::options().write(true).open("/dev/tty")
        {
            let _closed = writeln!(terminal, "{prompt}").is_err();
        }
        let mut typed = String::new();
        if std::io::stdin().read_line(&mut typed).is_ok()
            && matches!(typed.trim().to_lowercase().as_str(), "yes" | "y")
        {
            return Ok(());
        }
        let hint = "run the command again and type yes, or add --yes";
        Err(Failure::new(1, "not_confirmed", "not confirmed; nothing was changed", hint))
    }
}

/// The options of commands that have another purpose, but can delete messages.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct Discard {
    /// Allow this command to delete messages, or to skip unread ones
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Discard {
    /// For the steps of a plan that the user has agreed to, with or without `--discard`.
    pub(crate) fn agreed(discard: bool) -> Self {
        Self { discard, consent: Consent::GIVEN }
    }

    /// Fails unless the user allows `action`, and says what it is.
    pub(crate) async fn allow(self, action: String) -> Outcomes<()> {
        if !self.discard {
            let message = format!("this would {action}; nothing was changed");
            let hint = "if these messages are not needed, add --discard, and --yes in a script";
            return Err(Failure::new(1, "would_discard", message, hint));
        }
        if !self.consent.is_needed() {
            note(format!("--discard: this will {action}"));
        }
        self.consent.confirm(action).await
    }
}

//! Looks at other processes: with the exact means of Linux, and elsewhere with the program `ps`.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod posix;

#[cfg(target_os = "linux")]
pub(crate) use self::linux::{command_line, is_frozen, wait_gone};
#[cfg(not(target_os = "linux"))]
pub(crate) use self::posix::{command_line, is_frozen, wait_gone};

//! Checks a tick of a schedule.
//!
//! A node makes a tick from the template by giving it the time as its sequence. Nothing seals that
//! time, but the template has sealed the timetable. So a node can leave a tick out or repeat it, as
//! it can any message, and cannot invent one that the sender has not planned (promise P12).

use swarmmq_admin::timetable::{TICK_HEADER, TIMETABLE_HEADER, Timetable};
use swarmmq_protocol::time::{WallTime, rfc3339};

use crate::plaintext::{Opened, UserHeader};

/// Turns an opened template into its tick at `time`. `None`: its timetable has no such tick.
pub(crate) fn at(mut template: Opened, time: WallTime) -> Option<Opened> {
    let header = template.headers.iter_mut().find(|it| it.name == TIMETABLE_HEADER)?;
    let (zone, expression) = str::from_utf8(&header.value).ok()?.split_once(' ')?;
    if !Timetable::new(expression, zone).ok()?.admits(time) {
        return None;
    }
    *header = UserHeader { name: TICK_HEADER.to_owned(), value: rfc3339(time).into() };
    Some(template)
}

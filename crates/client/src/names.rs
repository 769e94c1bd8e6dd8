//! Parses the names that a program gives as text.

use swarmmq_protocol::id::{Address, GroupName};

use crate::Error;

pub(crate) fn parse_address(text: &str) -> Result<Address, Error> {
    Address::parse_any(text).map_err(|error| Error::Name { given: text.to_owned(), error })
}

pub(crate) fn parse_group(text: &str) -> Result<GroupName, Error> {
    GroupName::parse(text).map_err(|error| Error::Name { given: text.to_owned(), error })
}

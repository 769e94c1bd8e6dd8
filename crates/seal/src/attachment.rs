//! Seals what a worker stores with a job: its result, its progress, and the results of its steps.
//!
//! A worker may lack the rule `publish`, so it seals under the latest key epoch of the job's
//! sender, which that sender and all readers of the address have. The key is derived for this use
//! alone, so no attachment opens as a message. Its head and sequence are those of the job, and its
//! label is sealed with it, so a node cannot pass it off for another job, group or step.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use swarmmq_admin::job::Note;
use swarmmq_protocol::{
    envelope::{self, Batch, Head, RowHeader},
    id::{Address, GroupName, KeyRenewal, LaneName, MessageId, Salt},
    limits::{ATTACHMENT_BYTES_MAX, TAG_BYTES},
    time::WallTime,
};

use crate::{
    derive::{Secret, Session, SessionKey, expand},
    keys::Keys,
    plaintext::{ContentError, Opened, Plaintext, UserHeader},
    seal::{OpenError, SealError, decrypt},
};

/// What an attachment belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// Address of the job.
    pub address: &'a Address,
    /// Id of the job.
    pub id: MessageId,
    /// The group whose worker stores it.
    pub group: &'a GroupName,
    /// What it is.
    pub note: Note,
}

/// An attachment in the clear.
#[derive(Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The name of its step. Empty for the others.
    pub step: Bytes,
    /// Its content.
    pub body: Bytes,
}

impl Subject<'_> {
    fn lane(&self) -> LaneName {
        let MessageId { producer, epoch, lane: id, .. } = self.id;
        LaneName { producer, epoch, id, address: self.address.clone() }
    }

    fn label(&self) -> String {
        format!("{} {}", self.note.name(), self.group)
    }

    /// Seals an attachment for a job that `sender` has sent.
    ///
    /// * `salt`: 256 new random bits.
    pub fn seal(
        &self,
        (keys, sender): (&Keys, &str),
        attachment: &Attachment,
        (salt, time): (Salt, WallTime),
    ) -> Result<Batch, SealError> {
        let (bytes, max) = (attachment.body.len(), ATTACHMENT_BYTES_MAX);
        if bytes > max {
            return Err(ContentError::TooLarge { bytes, max }.into());
        }
        let (key_id, secret) = keys.of_sender(sender, self.address).ok_or(SealError::NoKey)?;
        let head = Head { lane: self.lane(), key_id, renewal: KeyRenewal(0), salt };
        let headers = [UserHeader { name: self.label(), value: attachment.step.clone() }];
        let plaintext = Plaintext {
            key: None,
            headers: &headers,
            origin: None,
            body: &attachment.body,
            is_compressed: false,
        };
        let mut row = BytesMut::new();
        RowHeader::plain(self.id.sequence, time).put(plaintext.bytes()?, &mut row);
        let mut associated = Vec::new();
        head.put(&mut associated);
        associated.extend_from_slice(&row);
        let header_bytes = row.len();
        row.extend_from_slice(&[0; TAG_BYTES]);
        plaintext.write(&mut row);
        let (tag, text) = row[header_bytes..].split_at_mut(TAG_BYTES);
        let nonce = envelope::nonce(self.id.lane, self.id.sequence);
        tag.copy_from_slice(&key_of(&secret, &head).seal(nonce, &associated, text));
        Ok(Batch::new(Arc::new(head), row.freeze()).expect("it was just written"))
    }

    /// Opens an attachment, if it was sealed for this subject.
    pub fn open(&self, keys: &Keys, sealed: &Batch) -> Result<Attachment, OpenError> {
        let head = sealed.head();
        if head.lane != self.lane() || sealed.id() != self.id || sealed.count() > 1 {
            return Err(OpenError::Misplaced);
        }
        let secret = keys.for_opening(head.key_id, self.address, &head.salt);
        let secret = secret.ok_or(OpenError::UnknownKey(head.key_id))?;
        let (row, 1) = decrypt(&key_of(&secret, head), sealed) else {
            return Err(OpenError::Forged);
        };
        let text = row.slice(sealed.first().header().len() + TAG_BYTES..);
        let opened = Opened::read(text, false, Arc::default()).map_err(OpenError::Malformed)?;
        match &opened.headers[..] {
            [label] if label.name == self.label() => {
                Ok(Attachment { step: label.value.clone(), body: opened.body })
            }
            _ => Err(OpenError::Misplaced),
        }
    }
}

fn key_of(address_key: &Secret, Head { lane, renewal, salt, .. }: &Head) -> SessionKey {
    let session =
        Session { producer: lane.producer, epoch: lane.epoch, salt: *salt, renewal: *renewal };
    let secret = expand(b"swarmmq/attachment/v1", address_key, &[]);
    SessionKey::derive(&secret, lane.address.as_str(), &session)
}

impl std::fmt::Debug for Attachment {
    /// Prints only sizes, so that the content does not get into logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Attachment").field("body_bytes", &self.body.len()).finish_non_exhaustive()
    }
}

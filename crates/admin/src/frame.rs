//! The two frames of administration, and the type for any frame with these decoded.

use bytes::BytesMut;
use swarmmq_codec::{DecodeError, Field, Reader};
use swarmmq_protocol::frame::{Body, FrameKind, FrameWith};

use crate::{request::AdminRequest, response::AdminResponse};

/// Any decoded frame.
pub type Frame = FrameWith<Admin, AdminReply>;

/// Request of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admin(pub AdminRequest);

impl Body for Admin {
    const KIND: FrameKind = FrameKind::Admin;

    fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        AdminRequest::read(reader).map(Self)
    }
}

/// Response to [`Admin`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminReply(pub AdminResponse);

impl Body for AdminReply {
    const KIND: FrameKind = FrameKind::AdminReply;

    fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        AdminResponse::read(reader).map(Self)
    }
}

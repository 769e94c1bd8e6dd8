//! A simulated client's end of one connection: the handshake, then frames in both directions.

use bytes::{Bytes, BytesMut};
use swarmmq_protocol::{
    frame::{self, FrameHeader, FrameReader, Ping},
    handshake::{ChannelBinding, ClientHandshake, ClientReady, Endpoint, Purpose},
    time::Instant,
};
use swarmmq_seal::ClientKeyring;
use swarmmq_session::{
    keepalive::{Action, Keepalive, Timeouts},
    reconnect::ConnectFailure,
};

use super::Broken;

#[derive(Debug)]
pub(super) struct Connection {
    /// Address that it was opened to.
    pub(super) server: String,
    /// Number of the connection in the simulated network.
    pub(super) number: u64,
    /// Bytes to send.
    pub(super) out: BytesMut,
    handshake: Option<ClientHandshake>,
    /// Why the handshake failed, if the node said so.
    refusal: Option<ConnectFailure<String>>,
    keepalive: Keepalive,
    reader: FrameReader,
}

/// Something that was received.
pub(super) enum Received {
    /// The handshake succeeded.
    Opened(ClientReady),
    Frame(FrameHeader, Bytes),
}

impl Connection {
    /// Starts the handshake.
    pub(super) fn start(
        server: String,
        number: u64,
        keyring: &ClientKeyring,
        nonce: [u8; 32],
    ) -> Self {
        let mut out = BytesMut::new();
        let (credential, binding) = (keyring.credential(), ChannelBinding::default());
        let endpoint = Some(Endpoint::default());
        let handshake = Some(ClientHandshake::begin(
            credential,
            Purpose::All,
            binding,
            nonce,
            endpoint,
            &mut out,
        ));
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        let keepalive = Keepalive::new(Instant(0));
        Self { server, number, out, handshake, refusal: None, keepalive, reader }
    }

    /// Whether the handshake is finished.
    pub(super) fn is_open(&self) -> bool {
        self.handshake.is_none()
    }

    /// Why the connection could not be opened.
    pub(super) fn into_failure(self) -> ConnectFailure<String> {
        self.refusal.unwrap_or_else(|| ConnectFailure::Transient("the connection ended".to_owned()))
    }

    /// Sends a ping if the connection is quiet. Returns what to do about the connection.
    pub(super) fn poll_keepalive(&mut self, now: Instant, timeouts: Timeouts) -> Option<Action> {
        if !self.is_open() {
            return None;
        }
        if !self.out.is_empty() {
            self.keepalive.on_send(now);
        }
        let action = self.keepalive.poll(now, timeouts);
        if action == Some(Action::SendPing) {
            frame::encode(&Ping, 0, &mut self.out);
        }
        action
    }

    /// When [`Connection::poll_keepalive`] may have a new result.
    pub(super) fn next_keepalive(&self, now: Instant, timeouts: Timeouts) -> Option<Instant> {
        self.is_open().then(|| self.keepalive.next_poll(now, timeouts))
    }

    pub(super) fn receive(&mut self, now: Instant, bytes: &[u8]) {
        self.keepalive.on_bytes(now);
        self.reader.buffer().extend_from_slice(bytes);
    }

    /// The next complete frame or handshake result.
    pub(super) fn next_received(&mut self, now: Instant) -> Result<Option<Received>, Broken> {
        while let Some((header, body)) = self.reader.next_frame().map_err(|_| Broken)? {
            let Some(handshake) = &mut self.handshake else {
                self.keepalive.on_frame(header.kind);
                return Ok(Some(Received::Frame(header, body)));
            };
            match handshake.frame(header, body, &mut self.out) {
                Ok(None) => {}
                Ok(Some(ready)) => {
                    self.handshake = None;
                    // The shortest limits lead to the most failovers.
                    self.keepalive = Keepalive::new(now).after_handshake(std::time::Duration::ZERO);
                    return Ok(Some(Received::Opened(ready)));
                }
                Err(error) => {
                    let failure =
                        ConnectFailure::of_handshake(error.code(), error.to_string(), |why| why);
                    self.refusal = Some(failure);
                    return Err(Broken);
                }
            }
        }
        Ok(None)
    }
}

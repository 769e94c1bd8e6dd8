//! Compares key scheme 2 with the vectors of a second implementation (`testdata/README.md`): a
//! replaced master key, a reply, metadata, and keys that must be refused.

use base16ct::lower::encode_string as hex;
use serde::Deserialize;
use swarmmq_protocol::{
    codec::Reader,
    envelope::{Batch, Head},
    id::{Address, Sequence},
    time::WallTime,
};

use crate::{
    ClientKeyring, Draft, Keys, Opener, Sealer,
    vectors::{array, unhex},
};

#[derive(Deserialize)]
struct Vectors {
    admission_key: String,
    master_public_key: String,
    requester_private_key: String,
    responder_private_key: String,
    requester_keys: String,
    responder_keys_before: String,
    responder_keys: String,
    reply: Reply,
    metadata: Vec<Metadata>,
    refused: Vec<Refused>,
}

#[derive(Deserialize)]
struct Reply {
    session_secret: String,
    body: String,
    head: String,
    row: String,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
    signed: String,
    is_valid: bool,
}

#[derive(Deserialize)]
struct Refused {
    name: String,
    keys: String,
}

impl Vectors {
    fn read() -> Self {
        toml::from_str(include_str!("../testdata/key_scheme_2.toml")).unwrap()
    }

    fn keys(&self, private_key: &str, content: &str) -> Keys {
        let Self { admission_key, master_public_key, .. } = self;
        let keyring = ClientKeyring::parse(&format!(
            "version = 1\nprivate_key = \"{private_key}\"\n\
             master_public_key = \"{master_public_key}\"\nadmission_key = \"{admission_key}\"\n"
        ));
        Keys::none(&keyring.unwrap()).next(unhex(content).into()).unwrap()
    }

    fn responder_before(&self) -> Keys {
        self.keys(&self.responder_private_key, &self.responder_keys_before)
    }

    fn responder(&self) -> Keys {
        self.responder_before().next(unhex(&self.responder_keys).into()).unwrap()
    }
}

#[test]
fn a_reply_matches_the_second_implementation_and_only_its_requester_opens_it() {
    let vectors = Vectors::read();
    let (reply, responder) = (&vectors.reply, vectors.responder());
    let head = Head::read(&mut Reader::new(bytes::Bytes::from(unhex(&reply.head)))).unwrap();
    let lane = head.lane.clone();
    let expected = Batch::new(head.into(), unhex(&reply.row).into()).unwrap();
    let mut sealer =
        Sealer::drawn(&responder, lane.producer, lane.epoch, &array(&reply.session_secret));

    let sealed = sealer.seal_single(&Draft {
        address: &lane.address,
        lane: lane.id,
        sequence: Sequence(1),
        key: None,
        headers: &[],
        origin: None,
        body: &unhex(&reply.body),
        published_at: WallTime(1000),
        trace: None,
        compress: false,
        dedup_key: None,
        options: Default::default(),
    });

    assert_eq!(sealed.unwrap(), expected);
    let requester = vectors.keys(&vectors.requester_private_key, &vectors.requester_keys);
    assert_eq!(hex(&Opener::new(&requester).open(&expected).unwrap().body), reply.body);
    assert!(Opener::new(&responder).open(&expected).is_err());
}

#[test]
fn metadata_and_false_keys_get_the_verdicts_of_the_second_implementation() {
    let vectors = Vectors::read();
    let (before, keys) = (vectors.responder_before(), vectors.responder());
    let address = Address::parse("sum").unwrap();
    assert_eq!((vectors.metadata.len(), vectors.refused.len()), (5, 9));

    for Metadata { name, signed, is_valid } in &vectors.metadata {
        let content = keys.open_metadata(&address, &unhex(signed).into());
        assert_eq!(content, is_valid.then(|| "policy".into()), "{name}");
    }
    for Refused { name, keys } in &vectors.refused {
        assert!(before.next(unhex(keys).into()).is_err(), "{name}");
    }
}

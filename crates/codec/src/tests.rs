//! The laws of the encoding, for one type that uses every part of the macros.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use crate::{DecodeError, Field, Reader, record, variants};

record! {
    #[derive(Clone, Debug, PartialEq)]
    struct Span {
        first: u64,
        last: u64,
        length: u64 = 0,
    }
    check |span| span.first <= span.last;
    restore |span| span.length = span.last - span.first;
}

variants! {
    #[derive(Clone, Debug, PartialEq)]
    enum Inner {
        One = 8,
        Other(i64) = 9,
    }
}

variants! {
    #[derive(Clone, Debug, PartialEq)]
    enum Example {
        Empty = 0,
        Short(String [max 3]) = 1,
        Three(u16, Option<Duration>, Result<u128, bool>) = 2,
        Named { spans: Vec<Span> [max 2], payload: Bytes, local: u8 = 7 } = 3,
        Sorted(BTreeSet<u32>, BTreeMap<u8, [u8; 2]>) = 4,
        Boxed(Box<Example>) = 5,
        Inner(Inner) = 8..=9,
    }
}

fn examples() -> Vec<Example> {
    let spans = vec![Span { first: 200, last: u64::MAX, length: u64::MAX - 200 }];
    vec![
        Example::Empty,
        Example::Short("äb".into()),
        Example::Three(300, Some(Duration::from_secs(9)), Ok(u128::MAX)),
        Example::Three(0, None, Err(true)),
        Example::Named { spans, payload: Bytes::from_static(b"sealed"), local: 7 },
        Example::Sorted([1, 2].into(), [(3, [4, 5]), (4, [0, 0])].into()),
        Example::Boxed(Box::new(Example::Inner(Inner::One))),
        Example::Inner(Inner::Other(i64::MIN)),
    ]
}

fn read(bytes: &[u8]) -> Result<Example, DecodeError> {
    Example::from_bytes(Bytes::copy_from_slice(bytes))
}

#[test]
fn every_value_reads_back_and_no_part_of_it_does() {
    for example in examples() {
        let bytes = example.to_bytes();
        assert_eq!(read(&bytes), Ok(example));
        assert!((0..bytes.len()).all(|length| read(&bytes[..length]).is_err()));
        assert_eq!(read(&[&bytes[..], &[0]].concat()), Err(DecodeError::TrailingBytes(1)));
    }
}

#[test]
fn a_value_has_only_one_encoding() {
    for bytes in examples().iter().map(Field::to_bytes) {
        for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=u8::MAX).map(move |it| (at, it))) {
            let mut changed = bytes.to_vec();
            changed[at] = byte;
            assert!(read(&changed).is_err() || read(&changed).unwrap().to_bytes() == changed);
        }
    }
}

#[test]
fn limits_checks_and_unknown_variants_are_refused_by_name() {
    assert_eq!(read(b"\x01\x04abcd"), Err(DecodeError::TooLarge("Short")));
    assert_eq!(read(&[3, 3]), Err(DecodeError::TooLarge("spans")));
    assert_eq!(read(&[3, 1, 2, 1, 0]), Err(DecodeError::Invalid("Span")));
    assert_eq!(read(&[6]), Err(DecodeError::Unsupported("Example", 6)));
}

#[test]
fn a_range_of_numbers_adds_no_byte() {
    assert_eq!(Example::Inner(Inner::Other(-1)).to_bytes(), [9, 1][..]);
}

#[test]
fn bytes_are_not_copied() {
    let whole = Bytes::from_static(b"\x02ab");
    assert_eq!(Bytes::from_bytes(whole.clone()).unwrap().as_ptr(), whole[1..].as_ptr());
}

#[test]
fn a_claimed_count_allocates_no_more_than_the_bytes_that_arrived() {
    assert_eq!(read(&[4, 0xff, 0xff, 0xff, 0xff, 0x0f]), Err(DecodeError::Truncated));
    let list = Vec::<u64>::read(&mut Reader::checking(vec![1_u64; 100].to_bytes()));
    assert_eq!(list.map(|list| list.capacity()), Ok(0));
}

#[test]
fn endless_nesting_is_refused_before_the_stack_ends() {
    assert_eq!(read(&vec![5; 1 << 20]), Err(DecodeError::TooLarge("nesting")));
}

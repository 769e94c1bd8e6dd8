//! Chooses the ports of a local cluster: a free block below the kernel's ephemeral range.

use std::{
    fs,
    net::{TcpListener, UdpSocket},
};

use swarmmq_operate::failure::{Failure, Outcomes};

/// Ports per node. Four are used: client, peer, gossip, admin.
pub(crate) const PER_NODE: u16 = 10;
/// Offsets of the ports that others dial.
pub(crate) const CLIENT: u16 = 0;
pub(crate) const PEER: u16 = 1;
pub(crate) const GOSSIP: u16 = 2;
/// Offset of the SQS front end, among the ports of the first node.
pub(crate) const SQS: u16 = 7;
/// Offset of the last port of each node. No node uses it; binding it reserves the others.
const LAST: u16 = PER_NODE - 1;
/// Lowest block. Blocks begin at multiples of [`PER_NODE`], so that all processes agree which port
/// reserves which node.
const LOWEST: u16 = 1030;
/// First port of the search.
const FIRST: u16 = 20_000;
/// Range of starting points. Each process starts elsewhere, so that clusters created at the same
/// time do not compete for one block.
const SPREAD: u16 = 12_000;
/// Default start of the kernel's ephemeral range.
const EPHEMERAL: u16 = 32_768;

/// A reserved block of ports for the nodes of one cluster. `dev up` in another directory chooses a
/// different block until this is dropped.
#[derive(Debug)]
pub(crate) struct Block {
    pub(crate) first: u16,
    /// The last port of each node, which no node uses.
    _held: Vec<TcpListener>,
}

impl Block {
    /// `None`: another process uses or reserves one of the ports.
    fn reserve(first: u16, nodes: u16) -> Option<Self> {
        // The reservation comes first. Testing a port binds it for a moment, and a node that starts
        // just then would fail.
        let held =
            (0..nodes).map(|node| hold(first + node * PER_NODE)).collect::<Option<Vec<_>>>()?;
        let are_free = (0..nodes * PER_NODE)
            .filter(|port| port % PER_NODE != LAST)
            .all(|port| is_free(first + port));
        are_free.then_some(Self { first, _held: held })
    }
}

/// Reserves the ports of one node, from `first` on. `None`: they are reserved already.
pub(crate) fn hold(first: u16) -> Option<TcpListener> {
    TcpListener::bind(("127.0.0.1", first.checked_add(LAST)?)).ok()
}

/// Returns a block for `nodes` nodes: the `wanted` one, or a free one.
pub(crate) fn block(nodes: u16, wanted: Option<u16>) -> Outcomes<Block> {
    let width = nodes.saturating_mul(PER_NODE);
    if let Some(first) = wanted {
        return match first.checked_add(width - 1) {
            Some(_) if first > 0 => Ok(Block { first, _held: Vec::new() }),
            _ => Err(Failure::usage(
                format!(
                    "--base-port {first} is too high or 0: {nodes} nodes need {width} ports from there"
                ),
                format!("use a port from 1024 to {}", u16::MAX - width + 1),
            )),
        };
    }
    let ephemeral = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")
        .ok()
        .and_then(|text| text.split_whitespace().next().and_then(|low| low.parse().ok()))
        .unwrap_or(EPHEMERAL);
    let places = (SPREAD / width.max(1)).max(1);
    let start = FIRST + (std::process::id() % u32::from(places)) as u16 * width;
    choose(ephemeral, width, start, |first| Block::reserve(first, nodes)).ok_or_else(|| {
        Failure::local(
            "no free block of ports below the ephemeral range; nothing was created",
            "choose the first port with --base-port",
        )
    })
}

/// Reserves the ports of one node at `first`, if they are free.
pub(crate) fn node_at(first: u16) -> Option<Block> {
    first.checked_add(PER_NODE).and_then(|_| Block::reserve(first, 1))
}

/// Returns the first block of `width` ports that ends below `ephemeral` and that `take` accepts.
/// Searches from `start` upwards, then from the lowest port.
///
/// If the ephemeral range begins so low that nothing fits below it, the default range counts
/// instead.
fn choose<T>(ephemeral: u16, width: u16, start: u16, take: impl Fn(u16) -> Option<T>) -> Option<T> {
    let end = if ephemeral > 2048 + width { ephemeral } else { EPHEMERAL };
    let last = end.checked_sub(width)?;
    let first = start.min(last / PER_NODE * PER_NODE);
    let candidates =
        (first..=last).step_by(width.into()).chain((LOWEST..first).step_by(width.into()));
    candidates.filter(|base| *base <= last).find_map(take)
}

fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(
        ephemeral: u16,
        width: u16,
        start: u16,
        is_free: impl Fn(u16) -> bool,
    ) -> Option<u16> {
        choose(ephemeral, width, start, |base| (base..base + width).all(&is_free).then_some(base))
    }

    #[test]
    fn a_block_lies_below_the_ephemeral_range() {
        assert_eq!(chosen(32_768, 50, 20_000, |_| true), Some(20_000));
        assert_eq!(chosen(20_030, 50, 20_000, |_| true), Some(19_980));
        assert_eq!(chosen(9000, 10, 20_000, |_| true), Some(8990));
    }

    #[test]
    fn a_block_with_one_port_in_use_is_skipped() {
        assert_eq!(chosen(32_768, 50, 20_000, |port| port != 20_049), Some(20_050));
        assert_eq!(chosen(32_768, 10, 32_750, |port| port < 32_750), Some(LOWEST));
        assert_eq!(chosen(32_768, 10, 20_000, |_| false), None);
    }

    #[test]
    fn an_ephemeral_range_without_ports_below_it_is_ignored() {
        assert_eq!(chosen(1024, 10, 20_000, |_| true), Some(20_000));
    }

    #[test]
    fn a_wanted_block_must_fit() {
        assert_eq!(block(5, Some(65_486)).unwrap().first, 65_486);
        assert_eq!(block(5, Some(65_487)).unwrap_err().exit, 2);
        assert_eq!(block(1, Some(0)).unwrap_err().exit, 2);
    }

    #[test]
    fn a_reserved_block_is_not_chosen_again_before_it_is_used() {
        let one = block(2, None).unwrap();
        assert!(Block::reserve(one.first, 2).is_none());
        assert!(node_at(one.first + PER_NODE).is_none(), "nor a part of it");
        let another = block(3, None).unwrap();
        assert!(
            another.first + 3 * PER_NODE <= one.first || one.first + 2 * PER_NODE <= another.first
        );
        drop(one);
        drop(another);
    }
}

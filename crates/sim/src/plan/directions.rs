//! Sets of open directions between five nodes: every set of links, and every set of single
//! directions up to renaming of the nodes.

/// Number of nodes in a cluster whose sets are numbered.
pub const NODES: usize = 5;
/// Number of links between them.
const LINKS: usize = NODES * (NODES - 1) / 2;
/// Number of sets of links.
pub const LINK_SETS: u64 = 1 << LINKS;
/// Number of sets of directions.
pub const DIRECTION_SETS: u64 = 1 << (2 * LINKS);
/// Number of sets of directions that differ in more than the names of the nodes (OEIS A000273).
pub const DIRECTION_CLASSES: usize = 9_608;

/// Open directions, one bit for each: first from the lower to the higher node of 1-2, 1-3, .. 4-5,
/// then back in the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Directions(u32);

impl Directions {
    /// Creates the set with this number. `None`: there is no such set.
    pub fn new(number: u64) -> Option<Self> {
        u32::try_from(number).ok().filter(|_| number < DIRECTION_SETS).map(Self)
    }

    /// Creates a set of links that are open in both directions, by its number. `None`: there is no
    /// such set.
    pub fn of_links(number: u64) -> Option<Self> {
        u32::try_from(number)
            .ok()
            .filter(|_| number < LINK_SETS)
            .map(|links| Self(links | links << LINKS))
    }

    /// Number of the set.
    pub fn number(self) -> u64 {
        u64::from(self.0)
    }

    /// Number of the set of links, if no link is open in one direction only.
    pub fn links(self) -> Option<u64> {
        let (there, back) = (self.0 & (LINK_SETS as u32 - 1), self.0 >> LINKS);
        (there == back).then_some(u64::from(there))
    }

    /// All closed directions, as pairs of source and destination.
    pub fn closed(self) -> Vec<(usize, usize)> {
        directions()
            .enumerate()
            .filter(|(bit, _)| self.0 & 1 << bit == 0)
            .map(|(_, direction)| direction)
            .collect()
    }

    /// The same set with renamed nodes.
    fn renamed(self, renaming: &Renaming) -> Self {
        let open = renaming.iter().enumerate().filter(|(bit, _)| self.0 & 1 << bit != 0);
        Self(open.fold(0, |directions, (_, direction)| directions | direction))
    }

    /// One set of each class whose members differ only in the names of the nodes. `draw` selects a
    /// different member in each class.
    pub fn classes(draw: u64) -> Vec<Self> {
        let renamings = renamings();
        let mut is_known = vec![false; DIRECTION_SETS as usize];
        let mut classes = Vec::with_capacity(DIRECTION_CLASSES);
        for set in (0..DIRECTION_SETS as u32).map(Self) {
            if is_known[set.0 as usize] {
                continue;
            }
            for renaming in &renamings {
                is_known[set.renamed(renaming).0 as usize] = true;
            }
            let chosen = draw.wrapping_add(classes.len() as u64) % renamings.len() as u64;
            classes.push(set.renamed(&renamings[chosen as usize]));
        }
        classes
    }
}

/// All directions, in the order of their bits.
fn directions() -> impl Iterator<Item = (usize, usize)> {
    let links = || (0..NODES).flat_map(|a| (a + 1..NODES).map(move |b| (a, b)));
    links().chain(links().map(|(a, b)| (b, a)))
}

/// New bit of each direction.
type Renaming = [u32; 2 * LINKS];

/// All permutations of the nodes.
fn renamings() -> Vec<Renaming> {
    let mut names: Vec<Vec<usize>> = vec![Vec::new()];
    for _ in 0..NODES {
        let longer = |begun: &Vec<usize>| {
            let free: Vec<usize> = (0..NODES).filter(|name| !begun.contains(name)).collect();
            free.into_iter().map(|name| [begun.as_slice(), &[name]].concat()).collect::<Vec<_>>()
        };
        names = names.iter().flat_map(longer).collect();
    }
    let bit_of = |direction| {
        directions().position(|known| known == direction).expect("both are among the nodes")
    };
    let renaming = |names: &Vec<usize>| {
        let mut renaming = [0; 2 * LINKS];
        for (new, (from, to)) in renaming.iter_mut().zip(directions()) {
            *new = 1 << bit_of((names[from], names[to]));
        }
        renaming
    };
    names.iter().map(renaming).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_bit_stands_for_a_link_or_a_direction_in_order() {
        let open = Directions::of_links(0b1000).expect("there is one");
        assert_eq!(open.links(), Some(0b1000));
        let closed = open.closed();
        assert_eq!(closed.len(), 18);
        assert!(!closed.contains(&(0, 4)) && !closed.contains(&(4, 0)), "{closed:?}");
        let there = Directions::new(0b1000).expect("there is one");
        assert_eq!(there.links(), None);
        assert!(!there.closed().contains(&(0, 4)) && there.closed().contains(&(4, 0)));
        assert_eq!(
            (Directions::of_links(LINK_SETS), Directions::new(DIRECTION_SETS)),
            (None, None)
        );
    }

    #[test]
    fn there_is_one_set_for_each_class_of_directed_graphs_with_five_nodes() {
        let classes = Directions::classes(0);
        assert_eq!(classes.len(), DIRECTION_CLASSES);
        let renamings = renamings();
        assert_eq!(renamings.len(), 120);
        let lowest =
            |set: &Directions| renamings.iter().map(|renaming| set.renamed(renaming)).min();
        let distinct: BTreeSet<_> = classes.iter().map(lowest).collect();
        assert_eq!(distinct.len(), DIRECTION_CLASSES);
        // Among them are the undirected graphs: 34 (OEIS A000088).
        assert_eq!(classes.iter().filter(|set| set.links().is_some()).count(), 34);
    }

    #[test]
    fn another_draw_selects_other_members_of_the_same_classes() {
        let (first, other) = (Directions::classes(0), Directions::classes(1));
        let differ = first.iter().zip(&other).filter(|(a, b)| a != b).count();
        assert!(differ > DIRECTION_CLASSES / 2, "{differ}");
    }
}

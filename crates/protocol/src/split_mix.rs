//! SplitMix64: spreads the bits of numbers, for placement, jitter and seeded draws. Not for
//! secrets.
//!
//! Placement of shards depends on the results, so they must never change.
//!
//! Source: Steele and others, "Fast splittable pseudorandom number generators", 2014.

/// Distance between two states of the generator: 2^64 divided by the golden ratio.
pub const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// The output function alone. It maps 0 to 0.
pub fn finalize(x: u64) -> u64 {
    let x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

/// The first number of a generator with this seed.
pub fn mix(mut seed: u64) -> u64 {
    next(&mut seed)
}

/// Advances a generator and returns its next number.
pub fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(GAMMA);
    finalize(*state)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_first_numbers_are_those_of_the_reference_implementation() {
        let mut state = 0;
        assert_eq!(
            [(); 2].map(|()| super::next(&mut state)),
            [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]
        );
    }
}

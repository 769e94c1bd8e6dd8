//! Sets of message numbers, which find lost and duplicated messages.

/// A set of small numbers.
#[derive(Clone, Debug, Default)]
pub struct Bitmap {
    words: Vec<u64>,
    ones: u64,
}

impl Bitmap {
    /// Adds a number. Returns false if it was in the set already.
    pub fn insert(&mut self, number: u32) -> bool {
        let (word, bit) = (number as usize / 64, 1u64 << (number % 64));
        if word >= self.words.len() {
            self.words.resize((word + 1).next_power_of_two(), 0);
        }
        let fresh = self.words[word] & bit == 0;
        self.words[word] |= bit;
        self.ones += u64::from(fresh);
        fresh
    }

    /// Whether the number is in the set.
    pub fn contains(&self, number: u32) -> bool {
        self.words.get(number as usize / 64).is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    /// Count of numbers in the set.
    #[expect(clippy::len_without_is_empty, reason = "callers only count")]
    pub fn len(&self) -> u64 {
        self.ones
    }

    /// Count of numbers that are not in `other`.
    pub fn missing_in(&self, other: &Self) -> u64 {
        let there = other.words.iter().chain(std::iter::repeat(&0));
        self.words
            .iter()
            .zip(there)
            .map(|(here, there)| u64::from((here & !there).count_ones()))
            .sum()
    }

    /// Numbers that are not in `other`, in ascending order.
    pub fn without(&self, other: &Self) -> impl Iterator<Item = u32> {
        let numbers = 0..self.words.len() as u32 * u64::BITS;
        numbers.filter(|number| self.contains(*number) && !other.contains(*number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bitmap_counts_its_numbers_and_those_missing_in_another() {
        let (mut acknowledged, mut delivered) = (Bitmap::default(), Bitmap::default());
        for number in [0, 63, 64, 1000] {
            assert!(acknowledged.insert(number));
        }
        assert!(delivered.insert(64) && !delivered.insert(64) && delivered.insert(5));
        assert_eq!((acknowledged.len(), delivered.len()), (4, 2));
        assert_eq!(
            (acknowledged.missing_in(&delivered), delivered.missing_in(&acknowledged)),
            (3, 1)
        );
        assert!(
            acknowledged.contains(1000)
                && !acknowledged.contains(1001)
                && !acknowledged.contains(1 << 30)
        );
    }
}

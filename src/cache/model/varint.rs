//! Postcard's variable-length integers: seven bits per byte, lowest first, with the top bit set in all but the last.
//!
//! Postcard converts one byte at a time. Request IDs and fingerprints take 26 bytes in every replicated write, so this
//! module converts eight at a time.

/// The top bit of each byte in a word.
const CONTINUES: u64 = 0x8080_8080_8080_8080;
/// The bits of a number that a word holds.
const WORD_BITS: u32 = 56;

/// The length of the encoded number.
pub(in crate::cache) fn len(number: u64) -> usize {
    if number < 0x80 { 1 } else { number.ilog2() as usize / 7 + 1 }
}

/// Writes a number to the start of `out`, and returns the rest of `out`, of which it may overwrite 7 bytes.
///
/// # Panics
/// If `out` is too short for the number and those bytes.
#[inline]
pub(in crate::cache) fn put(mut out: &mut [u8], mut number: u128) -> &mut [u8] {
    while number >> WORD_BITS != 0 {
        out[..8].copy_from_slice(&(spread(number as u64) | CONTINUES).to_le_bytes());
        out = &mut out[8..];
        number >>= WORD_BITS;
    }

    let word = spread(number as u64);
    let last_byte = (word | 1).ilog2() / 8;
    out[..8].copy_from_slice(&(word | CONTINUES & ((1 << (8 * last_byte)) - 1)).to_le_bytes());

    &mut out[last_byte as usize + 1..]
}

/// Reads a number, and returns the bytes after it. `None` if it is truncated or too large.
#[inline]
pub(in crate::cache) fn take(mut bytes: &[u8]) -> Option<(u128, &[u8])> {
    let mut number = 0;
    for shift in [0, WORD_BITS, 2 * WORD_BITS] {
        let word = match bytes.first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => bytes.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)),
        };

        let ends = !word & CONTINUES;

        // The mask covers the bytes up to the first that ends the number, or else all.
        let bits = u128::from(gather(word & (ends ^ ends.wrapping_sub(1))));
        if bits > u128::MAX >> shift {
            return None;
        }

        number |= bits << shift;

        if ends != 0 {
            return Some((number, bytes.get(ends.trailing_zeros() as usize / 8 + 1..)?));
        }

        bytes = bytes.get(8..)?;
    }

    None
}

/// Moves each group of seven of the low 56 bits into a byte of its own.
fn spread(bits: u64) -> u64 {
    let bits = bits & 0x0000_0000_0fff_ffff | (bits & 0x00ff_ffff_f000_0000) << 4;
    let bits = bits & 0x0000_3fff_0000_3fff | (bits & 0x0fff_c000_0fff_c000) << 2;
    bits & 0x007f_007f_007f_007f | (bits & 0x3f80_3f80_3f80_3f80) << 1
}

/// The inverse of `spread`. Ignores the top bit of each byte.
fn gather(word: u64) -> u64 {
    let bits = word & 0x007f_007f_007f_007f | (word & 0x7f00_7f00_7f00_7f00) >> 1;
    let bits = bits & 0x0000_3fff_0000_3fff | (bits & 0x3fff_0000_3fff_0000) >> 2;
    bits & 0x0000_0000_0fff_ffff | (bits & 0x0fff_ffff_0000_0000) >> 4
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_every_length_have_the_bytes_that_postcard_gives_them() {
        let patterns = [u128::MAX, 1 << 127, 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c834, 0];
        for number in (0..128).flat_map(|shift| patterns.map(|pattern| pattern >> shift)) {
            let expected = postcard::to_vec(&number).unwrap();
            let mut out = [0; 32];
            let written = out.len() - put(&mut out, number).len();
            assert_eq!(out[..written], expected);
            assert!(u64::try_from(number).ok().is_none_or(|number| len(number) == written));

            for after in [&[][..], &[1], &[0xff; 9]] {
                assert_eq!(take(&[&expected, after].concat()), Some((number, after)));
            }

            assert!((0..written).all(|cut| take(&expected[..cut]).is_none()));
        }

        assert_eq!(take(&[&[0xff; 18][..], &[4]].concat()), None);
        assert_eq!(take(&[0x80; 40]), None);
    }
}

//! Finds the name that a misspelling stands for.

/// A name of this length may be misspelt by two edits. Shorter names would then match unrelated words.
const LONG_NAME_BYTES: usize = 8;

/// The name that differs from `given` by the fewest edits, if they are few enough for a typo. A transposition is one
/// edit. Case, `-` and `_` are ignored.
pub(crate) fn nearest_name<'a>(given: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let given = normalised(given);

    let candidates = names.into_iter().filter_map(|name| {
        let edits_max = if name.len() < LONG_NAME_BYTES { 1 } else { 2 };
        let spelling = normalised(name);

        // Bounds the cost of a very long input.
        if given.len().abs_diff(spelling.len()) > edits_max {
            return None;
        }

        let edits = strsim::osa_distance(&given, &spelling);
        (edits <= edits_max).then_some((edits, name))
    });

    candidates.min_by_key(|(edits, _)| *edits).map(|(_, name)| name)
}

fn normalised(name: &str) -> String {
    name.replace(['-', '_'], "").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_finds_its_name_and_another_word_does_not() {
        let nearest = |given| nearest_name(given, ["status", "data-dir", "consistency", "ttl"]);

        assert_eq!(nearest("stauts"), Some("status"));
        assert_eq!(nearest("Data_Dir"), Some("data-dir"));
        assert_eq!(nearest("konsistancy"), Some("consistency"));
        assert_eq!(["url", "start", ""].map(nearest), [None; 3]);
    }
}

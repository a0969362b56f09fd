//! Compares NATS subjects and patterns, in which `*` matches one token, and a final `>` one or more.

/// Whether every subject that matches `inner` also matches `outer`. For a literal `inner`, whether `outer` matches it.
pub(crate) fn covers(outer: &str, inner: &str) -> bool {
    let mut inner = inner.split('.');
    for token in outer.split('.') {
        match (token, inner.next()) {
            (">", Some(_)) => return true,
            (_, None | Some(">")) => return false,
            (token, Some(other)) if token != "*" && token != other => return false,
            _ => {}
        }
    }

    inner.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_covers_only_subsets() {
        for (outer, inner) in [("a.*", "a.b"), ("a.>", "a.*.>"), ("*.*", "a.*"), ("a.>", "a.*")] {
            assert!(covers(outer, inner) && covers(inner, inner) && !covers(inner, outer), "{outer} {inner}");
        }

        assert!(!covers("a.>", "a") && !covers("a.*", "a.b.c"));
    }

    #[test]
    fn filters_match_like_nats_subjects() {
        let cases = [("own.*", "own.1"), ("*", "meta"), ("lease.a", "lease.a")];
        assert!(cases.iter().all(|(filter, key)| covers(filter, key)));

        let cases = [("own.*", "own"), ("*", "own.1"), ("lease.a", "lease.b"), ("own.*", "own.1.2")];
        assert!(!cases.iter().any(|(filter, key)| covers(filter, key)));
    }
}

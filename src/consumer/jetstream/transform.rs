//! Applies and reverses a stream's subject transform. Does no I/O.

use super::responses::TransformConfig;
use crate::consumer::layout::arguments;
use crate::types::covers;

pub(in crate::consumer) struct SubjectTransform<'a> {
    source: &'a str,
    destination: &'a str,
}

impl<'a> SubjectTransform<'a> {
    pub(in crate::consumer) fn of(config: &'a TransformConfig) -> Self {
        let source = if config.src.is_empty() { ">" } else { &config.src };
        let destination = if config.dest.is_empty() { source } else { &config.dest };

        Self { source, destination }
    }

    pub(in crate::consumer) fn applies_to(&self, subject: &str) -> bool {
        covers(self.source, subject)
    }

    /// Matches the subject under which a message on `subject` is stored. It is exact up to the first function that is
    /// not a wildcard.
    pub(in crate::consumer) fn stored_pattern(&self, subject: &str) -> String {
        if !self.applies_to(subject) || self.source == self.destination {
            return subject.to_owned();
        }

        let source = Vec::from_iter(self.source.split('.'));
        let matched = source.iter().zip(subject.splitn(source.len(), '.'));
        let captured = Vec::from_iter(matched.filter(|(token, _)| ["*", ">"].contains(token)).map(|(_, text)| text));
        let mut stored = Vec::new();

        for token in self.destination.split('.') {
            let known = match arguments(token, "wildcard").as_deref() {
                Some(&[index]) if index > 0 => captured.get(index - 1).copied(),
                _ if token == ">" => captured.last().copied(),
                _ => (!token.starts_with("{{")).then_some(token),
            };

            stored.push(known.unwrap_or(">"));
            if known.is_none() {
                break;
            }
        }

        stored.join(".")
    }

    /// The subject that becomes `stored`. `None` if there is none, or the transform has dropped some of it. With
    /// `hides_partition`, `stored` lacks the token of the partition function.
    #[cfg(any(feature = "cli", test))]
    pub(in crate::consumer) fn invert(&self, stored: &str, hides_partition: bool) -> Option<String> {
        if self.source == self.destination {
            return self.applies_to(stored).then(|| stored.to_owned());
        }

        let mut tokens = stored.split('.');
        let mut wildcards = std::collections::BTreeMap::new();
        let mut tail = None;

        for expected in self.destination.split('.') {
            if expected == ">" {
                tail = Some(Vec::from_iter(&mut tokens).join(".")).filter(|tail| !tail.is_empty());
            } else if let Some(&[index]) = arguments(expected, "wildcard").as_deref() {
                let token = tokens.next()?;
                (*wildcards.entry(index).or_insert(token) == token).then_some(())?;
            } else if arguments(expected, "partition").is_none() {
                (tokens.next()? == expected).then_some(())?;
            } else if !hides_partition {
                tokens.next()?.parse::<u32>().ok()?;
            }
        }

        let mut indexes = 1..;
        let fill = |token| match token {
            "*" => wildcards.get(&indexes.next()?).copied(),
            ">" => tail.as_deref(),
            literal => Some(literal),
        };

        let subject: Option<Vec<&str>> = self.source.split('.').map(fill).collect();
        subject.filter(|_| tokens.next().is_none()).map(|subject| subject.join("."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_pattern_is_exact_up_to_the_first_function() {
        for (source, destination, stored) in [
            ("p.>", "q.>", "o.a.b"),
            ("o.>", "o.eu.>", "o.eu.a.b"),
            ("*.*.>", "$2.{{wildcard(1)}}.>", "a.o.b"),
            ("o.*.*", "p.$1.{{split(2,-)}}.q", "p.a.>"),
        ] {
            assert_eq!(SubjectTransform { source, destination }.stored_pattern("o.a.b"), stored);
        }
    }

    #[test]
    fn a_transform_is_inverted_exactly_or_not_at_all() {
        for (source, destination, stored, hides_partition, published) in [
            ("o.>", "o.eu.>", "o.eu.k.a", false, Some("o.k.a")),
            ("o.>", "o.eu.>", "o.k", false, None),
            ("o.>", "o.eu.>", "o.eu", false, None),
            ("o.*.*", "p.$2.{{wildcard(1)}}", "p.b.a", false, Some("o.a.b")),
            ("o.*.*", "p.$2", "p.b", false, None),
            ("o.*", "p.$1.$1", "p.a.b", false, None),
            ("o.*", "p.$1", "p.a.b", false, None),
            ("o.*", "{{partition(4,1)}}.o.$1", "3.o.k", false, Some("o.k")),
            ("o.*", "{{partition(4,1)}}.o.$1", "o.k", true, Some("o.k")),
            ("o.*", "p.{{split(1,-)}}", "p.a.b", false, None),
            ("o.*", "o.*", "o.k", false, Some("o.k")),
        ] {
            let inverted = SubjectTransform { source, destination }.invert(stored, hides_partition);
            assert_eq!(inverted.as_deref(), published, "{stored} of {destination}");
        }
    }
}

//! Builds and interprets the subject transform that partitions a stream.

#[cfg(feature = "cli")]
use crate::types::PartitionCount;
use crate::types::PartitionId;

/// Marks the key's token in a [`KeyPattern`].
const KEY_TOKEN: &str = "{key}";

/// The narrowest pattern that covers both.
pub(super) fn common_pattern(one: &str, other: &str) -> String {
    let one = Vec::from_iter(one.split('.'));
    let other = Vec::from_iter(other.split('.'));

    let merge = |(a, b): (&&str, &&str)| match (*a, *b) {
        (">", _) | (_, ">") => ">".to_owned(),
        (a, b) if a == b => a.to_owned(),
        _ => "*".to_owned(),
    };
    let mut tokens = Vec::from_iter(one.iter().zip(&other).map(merge));

    if let Some(last) = tokens.last_mut().filter(|_| one.len() != other.len()) {
        ">".clone_into(last);
    }

    tokens.join(".")
}

/// Removes one token from a subject.
pub(super) fn without_token(mut subject: String, index: usize) -> String {
    let end_of = |tokens: usize| subject.split_inclusive('.').take(tokens).map(str::len).sum::<usize>();
    let range = end_of(index)..end_of(index + 1);
    subject.drain(range);
    subject.truncate(subject.trim_end_matches('.').len());

    subject
}

/// Whether the text can be one literal token of a subject.
pub(super) fn is_token(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c.is_control() || ".*>".contains(c))
}

/// Like `is_token`, but allows `*` and `>` beside other characters, where they are no wildcards.
pub(crate) fn is_literal_token(token: &str) -> bool {
    let is_forbidden = |character: char| character.is_whitespace() || character.is_control();
    !matches!(token, "" | "*" | ">") && !token.contains(is_forbidden)
}

/// Whether this is a NATS subject, with or without wildcards.
pub(crate) fn is_subject_pattern(pattern: &str) -> bool {
    let prefix = if pattern == ">" { "*" } else { pattern.trim_suffix(".>") };
    prefix.split('.').all(|token| token == "*" || is_literal_token(token))
}

/// The published subjects, with the key's token marked: `orders.*.{key}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyPattern(String);

impl KeyPattern {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut tokens = text.trim_suffix(".>").split('.');
        let is_valid = |token| token == "*" || token == KEY_TOKEN || (is_token(token) && !token.contains(['{', '$']));
        (text.matches(KEY_TOKEN).count() == 1 && tokens.all(is_valid)).then(|| Self(text.to_owned()))
    }

    /// Takes the first wildcard of `subject` as the key.
    pub(super) fn guess(subject: &str) -> Option<Self> {
        Self::parse(&subject.replacen(['*', '>'], KEY_TOKEN, 1))
    }

    /// Describes the subjects that a transform's destination produces. The key is the wildcard that the transform
    /// partitions by, or else the first.
    pub(super) fn of_destination(destination: &str) -> Option<Self> {
        let key = destination.split('.').find_map(|token| arguments(token, "partition")?.get(1).copied()).unwrap_or(1);
        let tokens = destination.split('.').map(|token| match arguments(token, "wildcard") {
            Some(index) if index == [key] => KEY_TOKEN,
            None if !token.starts_with("{{") => token,
            _ => "*",
        });

        Self::parse(&Vec::from_iter(tokens).join("."))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// The transform's source.
    #[cfg(feature = "cli")]
    pub(super) fn source(&self) -> String {
        self.0.replace(KEY_TOKEN, "*")
    }

    /// The transform's destination: the partition, followed by the published subject.
    #[cfg(feature = "cli")]
    pub(super) fn destination(&self, partitions: PartitionCount) -> String {
        let mut wildcards = 0;
        let mut key_wildcard = 0;
        let mut tokens = Vec::new();

        for token in self.0.split('.') {
            let is_wildcard = token == "*" || token == KEY_TOKEN;
            wildcards += usize::from(is_wildcard);

            if token == KEY_TOKEN {
                key_wildcard = wildcards;
            }

            tokens.push(if is_wildcard { format!("{{{{wildcard({wildcards})}}}}") } else { token.to_owned() });
        }

        format!("{{{{partition({},{key_wildcard})}}}}.{}", partitions.get(), tokens.join("."))
    }
}

/// Where the stored subjects have their partition and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SubjectLayout {
    pub(super) partitions: usize,
    /// The destination's tokens, with `*` for each function.
    tokens: Vec<String>,
    pub(super) partition_index: usize,
    pub(super) key_index: usize,
}

/// The arguments, if the token calls this function of a subject transform.
pub(super) fn arguments(token: &str, function: &str) -> Option<Vec<usize>> {
    let call = token.replace(' ', "").to_ascii_lowercase();
    let list = match call.strip_prefix('$') {
        Some(index) if function == "wildcard" => index,
        _ => call.strip_prefix("{{")?.strip_prefix(function)?.strip_prefix('(')?.strip_suffix(")}}")?,
    };

    list.split(',').map(|number| number.parse().ok()).collect()
}

impl SubjectLayout {
    /// Interprets a transform's destination. The error completes the sentence "the transform …".
    pub(super) fn parse(destination: &str) -> Result<Self, &'static str> {
        let tokens: Vec<&str> = destination.split('.').collect();
        let mut calls =
            tokens.iter().enumerate().filter_map(|(index, token)| Some((index, arguments(token, "partition")?)));
        let (partition_index, call) = calls.next().ok_or("has no partition function")?;
        let [partitions, key] = call[..] else { return Err("must partition by exactly one wildcard") };

        let key_index = tokens.iter().position(|token| arguments(token, "wildcard") == Some(vec![key]));
        let filter_token = |(index, token): (usize, &&str)| match arguments(token, "wildcard") {
            None if index != partition_index && token.contains("{{") => {
                Err("may use only one partition function, and wildcards")
            }
            None if index != partition_index => Ok((*token).to_owned()),
            _ => Ok("*".to_owned()),
        };

        Ok(Self {
            partitions,
            tokens: tokens.iter().enumerate().map(filter_token).collect::<Result<_, _>>()?,
            partition_index,
            key_index: key_index.ok_or("removes the key from the subject")?,
        })
    }

    /// Matches the stored subjects of one partition.
    pub(super) fn filter(&self, partition: PartitionId) -> String {
        let mut tokens = self.tokens.clone();
        tokens[self.partition_index] = partition.to_string();
        tokens.join(".")
    }

    pub(super) fn key<'a>(&self, stored: &'a str) -> &'a str {
        stored.split('.').nth(self.key_index).unwrap_or_default()
    }

    pub(super) fn without_partition(&self, stored: String) -> String {
        without_token(stored, self.partition_index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RandomSource;
    use crate::types::covers;

    #[test]
    fn the_partition_and_the_key_may_be_any_tokens() {
        let own = KeyPattern::parse("o.*.{key}.>").unwrap().destination(PartitionCount::DEFAULT);
        assert_eq!(own, "{{partition(64,2)}}.o.{{wildcard(1)}}.{{wildcard(2)}}.>");

        for (destination, filter, stored, published) in [
            (own.as_str(), "7.o.*.*.>", "7.o.eu.k.a.b", "o.eu.k.a.b"),
            ("o.{{ Partition(64, 1) }}.$1", "o.7.*", "o.7.k", "o.k"),
            ("o.{{wildcard(1)}}.{{partition(64,1)}}", "o.*.7", "o.k.7", "o.k"),
        ] {
            let layout = SubjectLayout::parse(destination).unwrap();
            assert_eq!((layout.partitions, layout.key(stored)), (64, "k"));
            assert_eq!(
                [layout.filter(PartitionId::new(7)), layout.without_partition(stored.to_owned())],
                [filter, published]
            );
        }
    }

    #[test]
    fn transforms_without_one_partitioned_key_are_rejected() {
        for destination in [
            "o.$1",
            "{{partition(4)}}.$1",
            "{{partition(4,1,2)}}.$1.$2",
            "{{partition(4,1)}}.$2",
            "{{partition(4,1)}}.{{split(2,-)}}.$1",
        ] {
            assert!(SubjectLayout::parse(destination).is_err(), "{destination}");
        }
    }

    #[test]
    fn a_common_pattern_covers_both_and_little_else() {
        for (one, other, common) in [
            ("o.a.paid", "o.b.paid", "o.*.paid"),
            ("o.a.>", "o.b.c", "o.*.>"),
            ("o.a", "o.a.b", "o.>"),
            ("o.>", "p.a.b", "*.>"),
            ("o", "o.a", ">"),
        ] {
            assert_eq!([common_pattern(one, other), common_pattern(other, one)], [common; 2]);
            assert!(covers(common, one) && covers(common, other));
        }
    }

    #[test]
    fn random_text_is_rejected_or_yields_a_usable_layout() {
        let pieces = [".", ".", ".", "*", ">", "{key}", "é", "$1", " ", "{{", "{{partition(4,1)}}", ")}}"];
        let random = RandomSource::seeded(1);
        let mut accepted = 0;

        for length in (0..50_000).map(|round| round % 8) {
            let text: String = (0..length).map(|_| pieces[random.number() as usize % pieces.len()]).collect();
            if let Ok(layout) = SubjectLayout::parse(&text) {
                assert_eq!(layout.key(&layout.filter(PartitionId::new(1))), "*", "{text}");
            }

            if let Some(pattern) = KeyPattern::parse(&text) {
                let destination = pattern.destination(PartitionCount::DEFAULT);
                let stored = KeyPattern::of_destination(&destination).unwrap().0;
                assert_eq!(SubjectLayout::parse(&destination).unwrap().without_partition(stored), text);

                accepted += 1;
            }
        }

        assert!(accepted > 100, "{accepted}");
    }
}

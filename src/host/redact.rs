//! Removes secrets from user-supplied text before it is shown in a message or a log.
//!
//! The text may be malformed, so these functions keep only the parts that cannot be a secret under any reading.

/// Replaces the removed text.
pub(crate) const HIDDEN: &str = "…";

/// Returns a URL without its password, token and query string.
pub(crate) fn url(text: &str) -> String {
    let is_scheme = |scheme: &str| scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    let (scheme, rest) = match text.split_once("://") {
        Some((scheme, rest)) if is_scheme(scheme) => (format!("{scheme}://"), rest),
        _ => (String::new(), text),
    };

    let (before_query, query) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
    let (login, location) = before_query.rsplit_once('@').map_or((None, before_query), |(a, b)| (Some(a), b));

    // An `@` after the `?` belongs either to a parameter or to a password that contains the `?`.
    if query.contains('@') || !is_location(location) {
        return format!("{scheme}{HIDDEN}");
    }

    let Some(login) = login else { return format!("{scheme}{location}") };

    // In the URLs of other systems, a login without a password is a token.
    let user = login.split(':').next().filter(|user| scheme.starts_with("postgres") && is_plain(user));
    format!("{scheme}{}@{location}", user.unwrap_or(HIDDEN))
}

/// Whether the text is a list of `host:port` and a path, and nothing else.
pub(crate) fn is_location(text: &str) -> bool {
    let (hosts, path) = text.split_once('/').unwrap_or((text, ""));
    let is_host = |host: &str| {
        let after_ipv6 = host.strip_prefix('[').and_then(|host| host.split_once(']')).map_or(host, |(_, rest)| rest);
        let (name, port) = after_ipv6.split_once(':').unwrap_or((after_ipv6, ""));
        is_plain(name) && (port.is_empty() || port.parse::<u16>().is_ok())
    };

    hosts.split(',').all(is_host) && path.split('/').all(is_plain)
}

/// Whether the text has only the characters of a host or file name.
pub(crate) fn is_plain(name: &str) -> bool {
    name.chars().all(|c| c.is_alphanumeric() || "-._~%".contains(c))
}

/// Returns a rejected value or argument without the secrets that end up there by mistake: a URL's credentials, the
/// contents of a key file, and the rest of `--http-token abc` or `password=abc`.
#[cfg(feature = "cli")]
pub(crate) fn value(text: &str) -> String {
    if is_key_material(text) {
        return HIDDEN.to_owned();
    }

    if text.contains("://") || text.split_once('@').is_some_and(|(login, _)| login.contains(':')) {
        return url(text);
    }

    let lowercase = text.to_ascii_lowercase();
    let name_ends = ["token", "password"].into_iter().flat_map(|name| lowercase.match_indices(name));
    let name_ends = name_ends.map(|(start, name)| start + name.len());

    match name_ends.filter(|end| text[*end..].starts_with([' ', '\t', '=', ':', '"', '\''])).min() {
        Some(end) => format!("{}{HIDDEN}", &text[..=end]),
        None => text.to_owned(),
    }
}

/// Whether the text looks like the contents of a PEM, `.creds` or NKey seed file.
#[cfg(feature = "cli")]
pub(crate) fn is_key_material(text: &str) -> bool {
    /// Five dashes and `BEGIN`, in base64.
    const ENCODED_BEGIN: &str = "LS0tLS1CRUdJT";
    const SEED_CHARS_MIN: usize = 50;

    let is_seed = |word: &str| {
        let is_base32 =
            word.bytes().take(SEED_CHARS_MIN).all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit());
        word.starts_with('S') && word.len() >= SEED_CHARS_MIN && is_base32
    };

    ["-----BEGIN", ENCODED_BEGIN, ";base64,"].iter().any(|marker| text.contains(marker))
        || text.split(|c: char| c.is_whitespace() || "\"'=".contains(c)).any(is_seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_keeps_only_the_parts_that_cannot_be_secret() {
        for (given, shown) in [
            ("postgres://app:p@ss:w0rd@db.example:5432/shop?password=x", "postgres://app@db.example:5432/shop"),
            ("postgres://a:1,[::1]:2/shop", "postgres://a:1,[::1]:2/shop"),
            ("postgres://db/shop?password=head@tail", "postgres://…"),
            ("postgres://app:head?tail@db/shop", "postgres://…"),
            ("postgres://app:head#tail@db/shop", "postgres://…"),
            ("postgres://app:secret/shop", "postgres://…"),
            ("nats://token@a:4222", "nats://…@a:4222"),
            ("app:head://tail@db", "…@db"),
            ("host=db password=secret", "…"),
            ("sqlserver://db;pwd=secret", "sqlserver://…"),
            ("shop.db", "shop.db"),
        ] {
            assert_eq!(url(given), shown);
        }
    }

    #[cfg(feature = "cli")]
    #[test]
    fn a_value_is_cut_after_the_name_of_a_secret() {
        for (given, shown) in [
            ("--http-token abc", "--http-token …"),
            ("é NATS_RING_NATS_PASSWORD=a token=b", "é NATS_RING_NATS_PASSWORD=…"),
            ("--http-tokens", "--http-tokens"),
            ("ann@example", "ann@example"),
        ] {
            assert_eq!(value(given), shown);
        }
    }
}

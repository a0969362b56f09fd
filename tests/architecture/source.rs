//! A minimal Rust source scanner for the tests that enforce the project's layering.
//!
//! It tokenises one file, skipping comments, literals and test modules, and extracts its paths and `impl` blocks.
#![allow(unreachable_pub)] // shared by tests as a module

/// A word or punctuation mark, with its line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub text: String,
    pub line: usize,
}

/// Where a path occurs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// In a private `use`.
    Import,
    /// In a `use` with any visibility.
    ReExport,
    /// In a type or an expression.
    Inline,
}

/// A path in the source. A use tree such as `a::{b, c::D}` yields one path per leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourcePath {
    pub segments: Vec<String>,
    /// The name that a `use` binds: the last segment, or the name after `as`.
    pub name: String,
    pub role: Role,
    pub line: usize,
}

/// The tokens of a file, excluding comments, literals and test modules.
pub struct Source {
    pub tokens: Vec<Token>,
    /// Modules declared `#[cfg(test)] mod name;`: their files are tests.
    pub test_modules: Vec<String>,
}

impl Source {
    pub fn read(text: &str) -> Self {
        let mut tokens = tokens(&blank_comments_and_literals(text));
        let test_modules = cut_test_modules(&mut tokens);
        Self { tokens, test_modules }
    }

    /// The line of the first occurrence of `word`, if any.
    pub fn line_of(&self, word: &str) -> Option<usize> {
        self.tokens.iter().find(|t| t.text == word).map(|t| t.line)
    }

    /// All paths from the crate root. `module_depth` is the depth of the file's module (2 for `a/b.rs`).
    pub fn crate_paths(&self, module_depth: usize) -> Vec<SourcePath> {
        let from_root = |mut path: SourcePath| {
            let ups = path.segments.iter().take_while(|segment| *segment == "super").count();
            let prefix = if path.segments[0] == "crate" { 1 } else { ups };
            let reaches_root = path.segments[0] == "crate" || (ups > 0 && ups >= module_depth);

            path.segments.drain(..prefix);
            (reaches_root && !path.segments.is_empty()).then_some(path)
        };

        self.paths().into_iter().filter_map(from_root).collect()
    }

    /// Every path of a `use` declaration, and every other path with at least two segments, as written.
    pub fn paths(&self) -> Vec<SourcePath> {
        let mut found = Vec::new();
        let mut at = 0;
        while at < self.tokens.len() {
            let is_word = self.word(at).starts_with(|c: char| c.is_alphabetic() || c == '_');

            if self.word(at) == "use" {
                let is_public = at > 0 && matches!(self.word(at - 1), "pub" | ")");
                at = self.expand(at + 1, &[], if is_public { Role::ReExport } else { Role::Import }, &mut found);
            } else if is_word && self.word(at + 1) == "::" {
                at = self.expand(at, &[], Role::Inline, &mut found);
            } else {
                at += 1;
            }
        }

        found
    }

    /// Whether `word` occurs outside `use` and `mod` declarations.
    pub fn body_mentions(&self, word: &str) -> bool {
        let mut in_declaration = false;
        self.tokens.iter().any(|token| {
            in_declaration = matches!(token.text.as_str(), "use" | "mod") || (in_declaration && token.text != ";");
            !in_declaration && token.text == word
        })
    }

    /// The names of the types that have an inherent `impl` block here.
    pub fn inherent_impls(&self) -> Vec<&str> {
        let starts_item = |at: usize| at == 0 || matches!(self.word(at - 1), "}" | ";" | "]");
        let blocks = (0..self.tokens.len()).filter(|at| self.word(*at) == "impl" && starts_item(*at));
        let skip_generics = |at| if self.word(at) == "<" { after_closing(&self.tokens, at, "<", ">") } else { at };
        let names = blocks.map(|at| skip_generics(at + 1));

        names.filter(|at| matches!(self.word(skip_generics(at + 1)), "{" | "where")).map(|at| self.word(at)).collect()
    }

    fn word(&self, at: usize) -> &str {
        self.tokens.get(at).map_or("", |t| t.text.as_str())
    }

    /// Collects the paths of the use tree at `at`, and returns the index after it.
    fn expand(&self, mut at: usize, prefix: &[String], role: Role, found: &mut Vec<SourcePath>) -> usize {
        let mut segments = prefix.to_vec();
        while self.word(at + 1) == "::" {
            segments.push(self.word(at).to_owned());
            at += 2;
        }

        if self.word(at) == "{" {
            at += 1;

            while at < self.tokens.len() && self.word(at) != "}" {
                at = self.expand(at, &segments, role, found);
                at += usize::from(self.word(at) == ",");
            }

            return at + 1;
        }

        let Some(last) = self.tokens.get(at) else { return at };

        if last.text != "self" || segments.is_empty() {
            segments.push(last.text.clone());
        }

        let is_renamed = role != Role::Inline && self.word(at + 1) == "as";
        let name = if is_renamed { self.word(at + 2) } else { &segments[segments.len() - 1] }.to_owned();
        found.push(SourcePath { segments, name, role, line: last.line });

        if is_renamed { at + 3 } else { at + 1 }
    }
}

fn tokens(text: &str) -> Vec<Token> {
    let mut found = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = if first.is_alphanumeric() || first == '_' {
                rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len())
            } else if rest.starts_with("::") {
                2
            } else {
                first.len_utf8()
            };

            found.push(Token { text: rest[..length].to_owned(), line: number + 1 });
            rest = rest[length..].trim_start();
        }
    }

    found
}

/// Removes `#[cfg(test)] mod x { … }` blocks. Returns the names of modules declared as `#[cfg(test)] mod x;`.
fn cut_test_modules(tokens: &mut Vec<Token>) -> Vec<String> {
    const CFG_TEST: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];

    let mut elsewhere = Vec::new();
    let mut at = 0;
    while at + CFG_TEST.len() < tokens.len() {
        if !CFG_TEST.iter().enumerate().all(|(i, word)| tokens[at + i].text == *word) {
            at += 1;
            continue;
        }

        let mut item = at + CFG_TEST.len();
        while tokens.get(item).is_some_and(|t| t.text == "#") {
            item = after_closing(tokens, item + 1, "[", "]");
        }

        let word = |i: usize| tokens.get(i).map_or("", |t| t.text.as_str());
        if word(item) == "pub" {
            item = if word(item + 1) == "(" { after_closing(tokens, item + 1, "(", ")") } else { item + 1 };
        }

        let end = match (word(item), word(item + 2)) {
            ("mod", "{") => after_closing(tokens, item + 2, "{", "}"),
            ("mod", ";") => {
                elsewhere.push(word(item + 1).to_owned());
                item + 3
            }
            ("use", _) => (item..tokens.len()).find(|at| word(*at) == ";").map_or(item, |at| at + 1),
            _ => item,
        };

        tokens.drain(at..end);
    }

    elsewhere
}

fn after_closing(tokens: &[Token], open_at: usize, open: &str, close: &str) -> usize {
    let mut depth = 0_usize;
    for (at, token) in tokens.iter().enumerate().skip(open_at) {
        if token.text == open {
            depth += 1;
        } else if token.text == close {
            depth -= 1;

            if depth == 0 {
                return at + 1;
            }
        }
    }

    tokens.len()
}

/// Replaces comments, strings and character literals with spaces, preserving line numbers.
pub fn blank_comments_and_literals(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;

    while at < chars.len() {
        let end = literal_or_comment_end(&chars, at);
        if end == at {
            out.push(chars[at]);
            at += 1;
        } else {
            out.extend(chars[at..end].iter().map(|c| if *c == '\n' { '\n' } else { ' ' }));
            at = end;
        }
    }

    out
}

/// The string literals outside test modules, each with the line on which it starts. Continued lines are joined.
pub fn string_literals(text: &str) -> Vec<(usize, String)> {
    const MARK: &str = "__literal_";

    let chars: Vec<char> = text.chars().collect();
    let mut literals = Vec::new();
    let mut marked = String::new();
    let mut at = 0;

    // A numbered word before each literal survives as a token, unless it is in a test module.
    while at < chars.len() {
        let end = literal_or_comment_end(&chars, at).max(at + 1);
        if end > at + 1 && matches!(chars[at], '"' | 'r') {
            let literal = String::from_iter(&chars[at..end]);
            marked.push_str(&format!(" {MARK}{} ", literals.len()));
            literals.push(literal.split("\\\n").map(str::trim_start).collect::<String>());
        }

        marked.extend(&chars[at..end]);
        at = end;
    }

    let literal_at = |token: &Token| {
        let number: usize = token.text.strip_prefix(MARK)?.parse().ok()?;
        Some((token.line, literals[number].clone()))
    };

    Source::read(&marked).tokens.iter().filter_map(literal_at).collect()
}

/// Returns the end of the comment or literal that starts at `at`, or `at` if none starts there.
fn literal_or_comment_end(chars: &[char], at: usize) -> usize {
    let peek = |i: usize| chars.get(i).copied().unwrap_or('\0');
    let in_word = at > 0 && (chars[at - 1].is_alphanumeric() || chars[at - 1] == '_');
    match (chars[at], peek(at + 1)) {
        ('/', '/') => chars[at..].iter().position(|c| *c == '\n').map_or(chars.len(), |n| at + n),
        ('/', '*') => block_comment_end(chars, at),
        ('"', _) => quoted_end(chars, at + 1, '"'),
        ('r', '"' | '#') if !in_word || (at > 0 && chars[at - 1] == 'b') => raw_string_end(chars, at),
        // A character, not a lifetime: closed by a quote after one character or an escape.
        ('\'', '\\') => quoted_end(chars, at + 1, '\''),
        ('\'', c) if c != '\'' && peek(at + 2) == '\'' => at + 3,
        _ => at,
    }
}

fn block_comment_end(chars: &[char], start: usize) -> usize {
    let mut depth = 0_usize;
    let mut at = start;
    while at + 1 < chars.len() {
        match (chars[at], chars[at + 1]) {
            ('/', '*') => {
                depth += 1;
                at += 2;
            }
            ('*', '/') => {
                depth -= 1;
                at += 2;

                if depth == 0 {
                    return at;
                }
            }
            _ => at += 1,
        }
    }

    chars.len()
}

fn quoted_end(chars: &[char], mut at: usize, quote: char) -> usize {
    while at < chars.len() && chars[at] != quote {
        at += if chars[at] == '\\' { 2 } else { 1 };
    }

    (at + 1).min(chars.len())
}

fn raw_string_end(chars: &[char], start: usize) -> usize {
    let hashes = chars[start + 1..].iter().take_while(|c| **c == '#').count();
    let open = start + 1 + hashes;
    if chars.get(open) != Some(&'"') {
        return start; // a raw identifier
    }

    let mut at = open + 1;
    while at < chars.len() {
        if chars[at] == '"' && chars[at + 1..].iter().take(hashes).filter(|c| **c == '#').count() == hashes {
            return at + 1 + hashes;
        }

        at += 1;
    }

    chars.len()
}

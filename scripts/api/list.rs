//! Prints a crate's public API from its rustdoc JSON file, one item per line. `run.sh` compares that with the record.

use std::collections::HashSet;
use std::error::Error;
use std::process::ExitCode;

use public_api::PublicItem;
use rustdoc_types::{Crate, FORMAT_VERSION, Id, Impl, ItemEnum, StructKind};

fn main() -> ExitCode {
    let Err(error) = print_api() else { return ExitCode::SUCCESS };

    eprintln!("cannot list the public API: {error}");
    ExitCode::FAILURE
}

fn print_api() -> Result<(), Box<dyn Error>> {
    let path = std::env::args().nth(1).ok_or("expected the path of a rustdoc JSON file")?;
    let json = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    check_format(&json)?;

    let docs: Crate = serde_json::from_str(&json)?;
    let builder = public_api::Builder::from_rustdoc_json(path);
    let api = builder.omit_blanket_impls(true).omit_auto_derived_impls(true).build()?;

    // The methods of a type are listed once for each path that exports it.
    let mut printed = HashSet::new();
    for item in api.items().filter(|item| is_recorded(&docs, item)) {
        let line = format!("{item}{}", remark(&docs, item));
        if printed.insert(line.clone()) {
            println!("{line}");
        }
    }

    Ok(())
}

/// Reads the version from the text, because a file in another format may fail to parse, or be misread.
fn check_format(json: &str) -> Result<(), String> {
    let (_, rest) = json.rsplit_once("\"format_version\":").ok_or("the file is not rustdoc JSON")?;
    let found: String = rest.chars().take_while(char::is_ascii_digit).collect();
    if found == FORMAT_VERSION.to_string() {
        return Ok(());
    }

    Err(format!(
        "this toolchain writes rustdoc JSON format {found}, but the tool reads format {FORMAT_VERSION}. \
         Use Rust 1.100, or update the versions in scripts/api/Cargo.toml."
    ))
}

fn definition(docs: &Crate, id: Id) -> Option<&ItemEnum> {
    docs.index.get(&id).map(|item| &item.inner)
}

fn parent<'a>(docs: &'a Crate, item: &PublicItem) -> Option<&'a ItemEnum> {
    definition(docs, item.parent_id()?)
}

fn is_recorded(docs: &Crate, item: &PublicItem) -> bool {
    match (parent(docs, item), definition(docs, item.id())) {
        (_, Some(ItemEnum::Impl(block))) if block.is_synthetic => is_send_or_sync(block),
        // The trait already fixes these signatures.
        (Some(ItemEnum::Impl(block)), Some(ItemEnum::Function(_))) => block.trait_.is_none(),
        _ => true,
    }
}

fn is_send_or_sync(block: &Impl) -> bool {
    let name = block.trait_.as_ref().and_then(|name| name.path.rsplit("::").next());
    !block.is_negative && matches!(name, Some("Send" | "Sync"))
}

/// What users rely on, but the signature does not show: a struct literal compiles, or a method may be left out.
fn remark(docs: &Crate, item: &PublicItem) -> &'static str {
    match (parent(docs, item), definition(docs, item.id())) {
        (Some(ItemEnum::Trait(_)), Some(ItemEnum::Function(method))) if method.has_body => " // provided",
        (_, Some(ItemEnum::Struct(layout))) => match layout.kind {
            StructKind::Plain { has_stripped_fields: false, .. } | StructKind::Unit => " // no private fields",
            _ => "",
        },
        _ => "",
    }
}

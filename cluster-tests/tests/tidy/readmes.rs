//! Checks the READMEs: the rules that comments and READMEs cite exist, and so do the functions in the tables from
//! questions to code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::files;

/// The letters of rules. Those of the console are cited as `console T4` and may have any letter.
const LETTERS: &str = "GIJMQRSTU";

/// The rules that a line names.
fn rules(line: &str) -> Vec<String> {
    let words = line.split(|letter: char| !letter.is_alphanumeric());
    let mut rules = Vec::new();
    let mut previous = "";
    for word in words.filter(|word| !word.is_empty()) {
        let is_console = previous.eq_ignore_ascii_case("console");
        if ["LK", "OPS", "SEC", "SR", "TS", "TX"].contains(&previous)
            && word.bytes().all(|byte| byte.is_ascii_digit())
        {
            rules.push(format!("{previous}-{word}"));
        }
        previous = word;
        // Amazon's object store.
        if word == "S3" {
            continue;
        }
        let is_letter = |first: char| LETTERS.contains(first) || is_console && first.is_uppercase();
        let number = word.strip_prefix(is_letter).unwrap_or_default();
        if (1..=2).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit()) {
            let prefix = if is_console { "console " } else { "" };
            rules.push(format!("{prefix}{word}"));
        }
    }
    rules
}

/// The places that cite a rule which no README defines. A heading or a bold name at the start of a point defines one.
fn undefined_rules(files: &BTreeMap<String, String>) -> Vec<String> {
    let readmes = files.iter().filter(|(path, _)| path.ends_with("README.md"));
    let lines = readmes.flat_map(|(_, text)| text.lines());
    let starts = lines.filter_map(|line| line.strip_prefix("### ").or(line.strip_prefix("- **")));
    let numbers = starts.filter_map(|line| {
        let first = rules(line).into_iter().next();
        first.filter(|rule| line.starts_with(rule))
    });
    let defined: BTreeSet<String> = numbers.collect();
    let mut undefined = Vec::new();
    for (path, text) in files {
        for (number, line) in (1..).zip(text.lines()) {
            let comment = line.split_once("//").map_or("", |(_, comment)| comment);
            let text = if path.ends_with(".md") { line } else { comment };
            let unknown = rules(text)
                .into_iter()
                .filter(|rule| !defined.contains(rule));
            undefined.extend(unknown.map(|rule| format!("{path}:{number}: {rule}")));
        }
    }
    undefined
}

/// The functions in a README's table from questions to code that are not in the file that the table names: the one after
/// `in`, or else the last one before. A file is named by its path in the crate's `src` folder or in the repository.
/// `source` reads a file by its path in the repository.
fn missing_functions(
    path: &str,
    readme: &str,
    source: impl Fn(&str) -> Option<String>,
) -> Vec<String> {
    let folder = format!("{}src/", path.trim_end_matches("README.md"));
    let rows = readme
        .lines()
        .skip_while(|line| !line.starts_with("| question |"));
    let mut missing = Vec::new();
    for row in rows.take_while(|line| line.starts_with('|')) {
        let parts: Vec<&str> = row.split('`').collect();
        let is_file = |name: &str| name.ends_with(".rs") || name.ends_with(".js");
        let mut last_file = "";
        for at in (1..parts.len()).step_by(2) {
            let name = parts[at];
            if is_file(name) {
                last_file = name;
            }
            if !name
                .bytes()
                .all(|byte| byte == b'_' || byte.is_ascii_lowercase())
            {
                continue;
            }
            let is_in_next = parts[at + 1] == " in " && is_file(parts[at + 2]);
            let named = if is_in_next { parts[at + 2] } else { last_file };
            let root = if named.starts_with("src/") {
                ""
            } else {
                &folder
            };
            let file = format!("{root}{named}");
            let text = source(&file).unwrap_or_default();
            let mut starts = ["fn", "function"]
                .into_iter()
                .flat_map(|keyword| ['(', '<'].map(|end| format!("{keyword} {name}{end}")));
            if !starts.any(|start| text.contains(&start)) {
                missing.push(format!("{path}: {name} is not in {file}"));
            }
        }
    }
    missing
}

#[test]
fn cited_rules_are_defined() {
    let undefined = undefined_rules(&files(&[".rs", ".js", ".md"])).join("\n");
    assert!(
        undefined.is_empty(),
        "no README defines these rules:\n{undefined}"
    );
}

#[test]
fn readmes_name_functions_that_exist() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let source = |path: &str| fs::read_to_string(format!("{root}/{path}")).ok();
    let readmes = files(&["README.md"]);
    let tables = readmes
        .values()
        .filter(|text| text.contains("\n| question |"));
    assert!(
        tables.count() >= 5,
        "a table from questions to code is gone"
    );
    let missing = readmes
        .iter()
        .flat_map(|(path, text)| missing_functions(path, text, source));
    assert_eq!(missing.collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn undefined_rules_are_found() {
    let readme = "### R1 First\n- **console T4** One way (R1, R2).\n- **R3** Third";
    let comments = ["LZ4, P0, R1–R3, console T4", "T4 and console A3"];
    let code = comments.map(|comment| format!("let R7 = 1; // {comment}\n"));
    let sources = [("README.md", readme.to_owned()), ("lib.rs", code.concat())];
    let files = sources.map(|(path, text)| (path.to_owned(), text));
    let expected = ["README.md:2: R2", "lib.rs:2: T4", "lib.rs:2: console A3"];
    assert_eq!(undefined_rules(&BTreeMap::from(files)), expected);
}

#[test]
fn missing_functions_are_found() {
    let readme = "| question | code |\n| --- | --- |\n\
                  | Why? | `b.rs`: `one`, `two`; `two` in `src/c.rs`, `one` in `src/c.rs` |\n\nOnly `text`.";
    let source = |path: &str| match path {
        "src/a/src/b.rs" => Some("fn one() {}\nfn two_more() {}".to_owned()),
        "src/c.rs" => Some("fn two<T>() {}".to_owned()),
        _ => None,
    };
    let missing = missing_functions("src/a/README.md", readme, source);
    let expected = ["two is not in src/a/src/b.rs", "one is not in src/c.rs"];
    assert_eq!(
        missing,
        expected.map(|place| format!("src/a/README.md: {place}"))
    );
}

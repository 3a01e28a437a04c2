//! Checks the project's rules for sizes, import cycles, names, doc comments, connections and the gateway. `tables.rs` lists the
//! present violations: a new or larger one fails a test, and so does a row that allows too much. A failed
//! test prints the table as it would be now. `readmes.rs` checks what READMEs and comments refer to, `protocol.rs` that the gRPC protocol
//! stays compatible, and `hashes.rs` that stored hashes do.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod hashes;
mod protocol;
mod readmes;
#[rustfmt::skip]
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use syn::visit::{self, Visit};
use syn::{Item, ItemEnum, ItemStruct, ItemTrait, ItemType, UseTree, Visibility};
use tables::{CYCLES, LONG_FILES, REPEATED_TYPES, VAGUE_DOCS, VAGUE_WORDS};

const FILE_LINES: usize = 800;
const FILES_PER_FOLDER: usize = 20;
/// Most methods of a type in the gateway, through which every request passes: it must not do everything itself.
const GATEWAY_METHODS: usize = 40;

/// How the reason of an ignored test may begin, and the part of the path that the test must then have.
const IGNORE_REASONS: [(&str, &str); 7] = [
    ("slow: ", "/src/"),
    ("slow: ", "/tests/clusters/"),
    ("nightly: ", "/tests/clusters/"),
    ("nightly: ", "/sim_mutants.rs"),
    ("long: ", "/tests/timing/"),
    ("needs ", ""),
    ("records ", ""),
];

/// Where connections are opened. `foreign_server` looks for strangers at an address, and `minimal_replication` measures plain TCP.
/// The URLs in `references` only name the drafts of JSON Schema.
const OPENS_CONNECTIONS: [&str; 4] = [
    "src/schema/src/json/references.rs",
    "src/net/",
    "src/client/src/foreign_server.rs",
    "src/workload/examples/minimal_replication.rs",
];

/// Violations by the rows of their table: the size or number, and the places in the code.
type Violations = BTreeMap<String, (usize, Vec<String>)>;

/// A module, or an item in it, as the names that lead to it from the crate's root.
type ModulePath = Vec<String>;

/// The files of a crate by module: the path, and the imports with their lines.
type Files = BTreeMap<ModulePath, (String, Vec<(ModulePath, usize)>)>;

#[derive(Default)]
struct Findings {
    long_files: Violations,
    types: Violations,
    /// By crate and type.
    methods: Violations,
    vague_docs: Violations,
    /// Variables called `of`, which says nothing of what they hold.
    vague_names: Violations,
    /// Connections that do not come from `quorate-net`.
    connections: Violations,
    /// By the folder of the crate.
    crates: BTreeMap<String, Files>,
}

struct FileVisitor<'a> {
    crate_dir: &'a str,
    path: &'a str,
    module: ModulePath,
    imports: Vec<(ModulePath, usize)>,
    findings: &'a mut Findings,
}

fn add_violation(violations: &mut Violations, row: String, size: usize, place: String) {
    let (sum, places) = violations.entry(row).or_default();
    *sum += size;
    places.push(place);
}

fn check_file(path: &str, text: &str, findings: &mut Findings) {
    let (crate_dir, file) = match path.strip_prefix("cluster-tests/") {
        Some(file) if !file.starts_with("sim/") => ("cluster-tests", file),
        _ => path.split_at(path.match_indices('/').nth(1).unwrap().0),
    };
    let file = file.trim_start_matches('/').trim_start_matches("src/");
    let lines = text.lines().count();
    if lines > FILE_LINES {
        add_violation(
            &mut findings.long_files,
            path.to_owned(),
            lines,
            path.to_owned(),
        );
    }
    let mut in_doc = false;
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        let doc = line.strip_prefix("///").or(line.strip_prefix("//!"));
        let words = doc.unwrap_or_default().trim().to_lowercase();
        let mut rests = VAGUE_WORDS.iter().filter_map(|it| words.strip_prefix(it));
        if !in_doc && rests.any(|rest| !rest.starts_with(char::is_alphanumeric)) {
            let place = format!("{path}:{number}: {line}");
            add_violation(&mut findings.vague_docs, crate_dir.to_owned(), 1, place);
        }
        in_doc = doc.is_some();
    }
    let parts = file.trim_end_matches(".rs").split('/');
    let names = parts.filter(|name| !["", "lib", "mod"].contains(name));
    let module: ModulePath = names.map(str::to_owned).collect();
    let mut visitor = FileVisitor {
        crate_dir,
        path,
        module: module.clone(),
        imports: Vec::new(),
        findings,
    };
    visitor.visit_file(&syn::parse_file(text).unwrap());
    let file = (path.to_owned(), visitor.imports);
    let files = findings.crates.entry(crate_dir.to_owned()).or_default();
    files.insert(module, file);
}

impl FileVisitor<'_> {
    /// Tests are in modules with the word `test` or `tests` in their name.
    fn is_test(&self) -> bool {
        let mut words = self.module.iter().flat_map(|name| name.split('_'));
        words.any(|word| word == "test" || word == "tests")
    }

    /// A link or a socket, named in a line of the product.
    fn check_connection(&mut self, words: &str, at: proc_macro2::Span) {
        let is_opened = words == "TcpStream" || words.contains("http://");
        let is_elsewhere = self.path.starts_with("src/")
            && !OPENS_CONNECTIONS.iter().any(|it| self.path.starts_with(it));
        if is_opened && is_elsewhere && !self.is_test() {
            let place = format!("{}:{}: {words}", self.path, at.start().line);
            add_violation(
                &mut self.findings.connections,
                self.path.to_owned(),
                1,
                place,
            );
        }
    }

    /// Records the items that a `use` names. An item of another crate looks like one in this module.
    fn add_imports(&mut self, tree: &UseTree, mut names: ModulePath, line: usize) {
        match tree {
            UseTree::Path(step) => {
                match &*step.ident.to_string() {
                    "crate" => names.clear(),
                    "self" => {}
                    "super" => drop(names.pop()),
                    name => names.push(name.to_owned()),
                }
                return self.add_imports(&step.tree, names, line);
            }
            UseTree::Group(group) => {
                let trees = group.items.iter();
                return trees.for_each(|tree| self.add_imports(tree, names.clone(), line));
            }
            UseTree::Name(it) => names.push(it.ident.to_string()),
            UseTree::Rename(it) => names.push(it.ident.to_string()),
            UseTree::Glob(_) => {}
        }
        self.imports.push((names, line));
    }
}

impl<'a> Visit<'a> for FileVisitor<'_> {
    fn visit_item(&mut self, item: &'a Item) {
        match item {
            Item::Mod(it) => {
                self.module.push(it.ident.to_string());
                visit::visit_item(self, item);
                self.module.pop();
                return;
            }
            Item::Struct(ItemStruct { ident, .. })
            | Item::Enum(ItemEnum { ident, .. })
            | Item::Trait(ItemTrait { ident, .. })
            | Item::Type(ItemType { ident, .. })
                if !self.is_test() =>
            {
                let row = format!("{} {ident}", self.crate_dir);
                let place = format!("{}:{}", self.path, ident.span().start().line);
                add_violation(&mut self.findings.types, row, 1, place);
            }
            Item::Impl(it) if it.trait_.is_none() && !self.is_test() => {
                if let syn::Type::Path(path) = &*it.self_ty
                    && let Some(name) = path.path.segments.last()
                {
                    let methods = it.items.iter();
                    let count = methods.filter(|item| matches!(item, syn::ImplItem::Fn(_)));
                    let row = format!("{} {}", self.crate_dir, name.ident);
                    let place = format!("{}:{}", self.path, name.ident.span().start().line);
                    add_violation(&mut self.findings.methods, row, count.count(), place);
                }
            }
            // A re-export is no dependency.
            Item::Use(it) if !self.is_test() && matches!(it.vis, Visibility::Inherited) => {
                let line = it.use_token.span.start().line;
                self.add_imports(&it.tree, self.module.clone(), line);
            }
            _ => {}
        }
        visit::visit_item(self, item);
    }

    fn visit_pat_ident(&mut self, it: &'a syn::PatIdent) {
        if it.ident == "of" {
            let place = format!("{}:{}", self.path, it.ident.span().start().line);
            add_violation(
                &mut self.findings.vague_names,
                self.crate_dir.to_owned(),
                1,
                place,
            );
        }
        visit::visit_pat_ident(self, it);
    }

    fn visit_ident(&mut self, it: &'a proc_macro2::Ident) {
        self.check_connection(&it.to_string(), it.span());
    }

    fn visit_attribute(&mut self, _: &'a syn::Attribute) {
        // Comments may name addresses.
    }

    fn visit_lit_str(&mut self, it: &'a syn::LitStr) {
        self.check_connection(&it.value(), it.span());
    }

    fn visit_macro(&mut self, it: &'a syn::Macro) {
        // The literals in it are tokens.
        self.check_connection(&it.tokens.to_string(), it.bang_token.span);
        visit::visit_macro(self, it);
    }
}

/// Sets of files that import each other, directly or through others, with the imports between them.
fn cycles(crates: &BTreeMap<String, Files>) -> Violations {
    let mut cycles = Violations::new();
    for (crate_dir, files) in crates {
        let mut edges: BTreeMap<&str, BTreeMap<&str, String>> = BTreeMap::new();
        for (path, imports) in files.values() {
            for (names, line) in imports {
                let mut ends = (0..=names.len()).rev();
                let file = ends.find_map(|end| files.get(&names[..end]));
                if let Some((to, _)) = file.filter(|(to, _)| to != path) {
                    let name = names.last().unwrap();
                    let edge = format!("{path}:{line} imports {name} from {to}");
                    edges.entry(path).or_default().insert(to, edge);
                }
            }
        }
        let reached = |from| {
            let (mut seen, mut open) = (BTreeSet::new(), vec![from]);
            while let Some(file) = open.pop() {
                let next = edges.get(file).into_iter().flat_map(BTreeMap::keys);
                open.extend(next.filter(|file| seen.insert(**file)));
            }
            seen
        };
        let all: BTreeMap<&str, _> = edges.keys().map(|file| (*file, reached(*file))).collect();
        for (file, reached) in &all {
            let is_back = |other: &&str| all.get(other).is_some_and(|it| it.contains(file));
            let cycle: Vec<&str> = reached.iter().copied().filter(is_back).collect();
            if cycle.first() == Some(file) {
                let short = |file: &&str| {
                    file[crate_dir.len() + 1..]
                        .trim_end_matches(".rs")
                        .to_owned()
                };
                let row = cycle.iter().map(short).collect::<Vec<_>>().join(" ");
                let places = cycle
                    .iter()
                    .flat_map(|file| &edges[file])
                    .filter(|(to, _)| cycle.contains(to))
                    .map(|(_, edge)| edge.clone())
                    .collect();
                cycles.insert(format!("{crate_dir}: {row}"), (cycle.len(), places));
            }
        }
    }
    cycles
}

/// The text of the repository's files whose names end like this, by path.
fn files(endings: &[&str]) -> BTreeMap<String, String> {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let top = [
        "README.md",
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
    ];
    let folders = ["src", "cluster-tests", "proto", "deploy"];
    let mut paths: Vec<String> = top.into_iter().chain(folders).map(str::to_owned).collect();
    let mut files = BTreeMap::new();
    while let Some(path) = paths.pop() {
        if root.join(&path).is_dir() {
            let entries = fs::read_dir(root.join(&path)).unwrap();
            let all = entries.map(|entry| entry.unwrap().file_name());
            let names = all.filter(|name| name != "target");
            paths.extend(names.map(|name| format!("{path}/{}", name.display())));
        } else if endings.iter().any(|ending| path.ends_with(ending)) {
            let text = fs::read_to_string(root.join(&path)).unwrap();
            files.insert(path, text);
        }
    }
    files
}

static FINDINGS: LazyLock<Findings> = LazyLock::new(|| {
    let mut findings = Findings::default();
    for (path, text) in files(&[".rs"]) {
        check_file(&path, &text, &mut findings);
    }
    findings.types.retain(|_, (size, _)| *size > 1);
    findings
});

/// The violations that exceed the table, and the rows that allow more than `slack` too much.
fn differences(violations: &Violations, table: &[(&str, usize)], slack: usize) -> Vec<String> {
    let allowed = |row: &str| table.iter().find(|it| it.0 == row).map_or(0, |it| it.1);
    let too_large = violations
        .iter()
        .filter(|(row, (size, _))| *size > allowed(row));
    let exceeding = too_large.map(|(row, (size, places))| {
        let list = places.join("\n    ");
        format!("{row}: {size}, but {} allowed:\n    {list}", allowed(row))
    });
    let too_generous = table.iter().filter_map(|(row, allowed)| {
        let size = violations.get(*row).map_or(0, |violation| violation.0);
        (*allowed > size + slack).then(|| format!("{row}: {allowed} allowed, but only {size}"))
    });
    exceeding.chain(too_generous).collect()
}

fn assert_table(
    name: &str,
    table: &[(&str, usize)],
    slack: usize,
    violations: &Violations,
    advice: &str,
) {
    let differences = differences(violations, table, slack).join("\n");
    let lines = violations
        .iter()
        .map(|(row, (size, _))| format!("    ({row:?}, {size}),\n"));
    let rows: String = lines.collect();
    let whole = format!("Otherwise {name} in cluster-tests/tests/tidy/tables.rs becomes:\n{rows}");
    assert!(differences.is_empty(), "{differences}\n\n{advice} {whole}");
}

#[test]
fn folders_are_small() {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for path in files(&[".rs"]).keys() {
        let (folder, _) = path.rsplit_once('/').unwrap();
        *counts.entry(folder.to_owned()).or_default() += 1;
    }

    counts.retain(|_, count| *count > FILES_PER_FOLDER);
    assert!(
        counts.is_empty(),
        "group the files of these folders by subject: {counts:?}"
    );
}

#[test]
fn files_are_short() {
    let advice = "Split the file by subject.";
    assert_table("LONG_FILES", LONG_FILES, 50, &FINDINGS.long_files, advice);
}

/// `.ci/steps` selects ignored tests by their reasons. A test with another reason would never run.
#[test]
fn every_ignored_test_says_what_runs_it() {
    let mut unknown_reasons = Vec::new();
    for (path, text) in files(&[".rs"]) {
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            let Some(attribute) = line.strip_prefix("#[ignore") else {
                continue;
            };
            let reason = attribute.trim_start_matches([' ', '=', '"']);
            let mut allowed = IGNORE_REASONS.iter();
            if !allowed.any(|(start, place)| reason.starts_with(start) && path.contains(place)) {
                unknown_reasons.push(format!("{path}:{number}: {line}"));
            }
        }
    }

    assert!(
        unknown_reasons.is_empty(),
        "no step runs these tests; CONTRIBUTING.md lists the reasons to ignore one: {unknown_reasons:#?}"
    );
}

/// The slower tiers select the timing tests and the tests of Kafka's clients by file.
#[test]
fn every_file_of_slow_tests_has_a_step() {
    let steps = include_str!("../../../.ci/steps");
    let words: BTreeSet<&str> = steps.split([' ', '\n', ':']).collect();

    let mut forgotten_files = Vec::new();
    for (path, text) in files(&[".rs", ".py"]) {
        let name = match path.strip_prefix("cluster-tests/tests/timing/") {
            Some(name) if text.contains("#[test]") || text.contains("#[tokio::test") => Some(name),
            _ => path.strip_prefix("cluster-tests/clients/kafka/test_"),
        };
        let module = name.and_then(|name| name.split(['/', '.']).next());
        if module.is_some_and(|module| !words.contains(module)) {
            forgotten_files.push(path);
        }
    }

    assert!(
        forgotten_files.is_empty(),
        "add these to a step in .ci/steps: {forgotten_files:?}"
    );
}

#[test]
fn no_files_import_each_other() {
    let advice = "Move what both sides need into the lower-level file, or into a new one.";
    assert_table("CYCLES", CYCLES, 0, &cycles(&FINDINGS.crates), advice);
}

#[test]
fn a_type_name_has_one_meaning_in_a_crate() {
    let advice = "Rename one of them after what it holds.";
    assert_table("REPEATED_TYPES", REPEATED_TYPES, 0, &FINDINGS.types, advice);
}

#[test]
fn doc_comments_name_things_and_quantities() {
    let advice = "Begin a doc comment with the thing or the quantity.";
    assert_table("VAGUE_DOCS", VAGUE_DOCS, 5, &FINDINGS.vague_docs, advice);
}

#[test]
fn a_variable_says_what_it_holds() {
    let advice = "Name it for what it holds.";
    assert_table("the list", &[], 0, &FINDINGS.vague_names, advice);
}

#[test]
fn connections_come_from_one_crate() {
    let advice = "Use `quorate_net::Connector` or `Conn`.";
    assert_table("the list", &[], 0, &FINDINGS.connections, advice);
}

/// Such code would compile for macOS, and fail only when it runs there.
#[test]
fn only_one_crate_knows_the_operating_system() {
    let mut paths = Vec::new();
    for (path, text) in files(&[".rs"]) {
        let is_product = path.starts_with("src/") && !path.contains("/tests");
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        let is_specific = ["\"/proc", "\"/sys/", "target_os"].map(|word| code.contains(word));
        if is_product && !path.starts_with("src/os/") && is_specific.contains(&true) {
            paths.push(path);
        }
    }

    assert!(paths.is_empty(), "move this to `quorate-os`: {paths:?}");
}

#[test]
fn no_type_of_the_gateway_does_everything() {
    let all = FINDINGS.methods.iter();
    let of_gateway = all.filter(|(row, (methods, _))| {
        row.starts_with("src/gateway ") && *methods > GATEWAY_METHODS
    });
    let found = of_gateway.map(|(row, known)| (row.clone(), known.clone()));
    let advice = "Move methods that belong together to a type of their own.";
    assert_table("the list", &[], 0, &found.collect(), advice);
}

/// The findings in these files of a crate `src/a`.
fn findings(files: &[(&str, &str)]) -> Findings {
    let mut findings = Findings::default();
    for (name, text) in files {
        check_file(&format!("src/a/{name}.rs"), text, &mut findings);
    }
    findings
}

fn sizes(violations: &Violations) -> Vec<(&str, usize)> {
    let sizes = violations.iter();
    sizes.map(|(row, (size, _))| (&**row, *size)).collect()
}

#[test]
fn long_files_are_found() {
    let findings = findings(&[("lib", &"\n".repeat(800)), ("b", &"\n".repeat(801))]);
    assert_eq!(sizes(&findings.long_files), [("src/a/b.rs", 801)]);
}

#[test]
fn cycles_are_found_but_not_through_tests_and_reexports() {
    let findings = findings(&[
        ("lib", "pub use e::E;"),
        ("b", "use crate::c::C;"),
        ("c", "use std::fs;\nuse super::{E, d::{self, D}};"),
        ("d", "use crate::b;"),
        ("e", "use crate::d::D;\nmod tests { use crate::b::B; }"),
        ("b/tests", "use crate::e::E;"),
    ]);
    let cycles = cycles(&findings.crates);
    assert_eq!(sizes(&cycles), [("src/a: b c d", 3)]);
    let places = &cycles["src/a: b c d"].1;
    assert_eq!(places[1], "src/a/c.rs:2 imports D from src/a/d.rs");
}

#[test]
fn repeated_types_and_vague_docs_are_found() {
    let lib = "/// Who\n/// what is\npub struct Held;\n/// Whole.\nstruct One;";
    let other = "//! So many bytes.\nenum Held {}\nmod tests { struct One; }";
    let findings = findings(&[("lib", lib), ("b", other)]);
    assert_eq!(
        sizes(&findings.types),
        [("src/a Held", 2), ("src/a One", 1)]
    );
    assert_eq!(sizes(&findings.vague_docs), [("src/a", 2)]);
}

#[test]
fn methods_are_counted_by_type_without_those_of_traits() {
    let lib =
        "impl A<'_> { fn a() {} const B: u8 = 1; }\nimpl Clone for A { fn clone(&self) -> A {} }";
    let findings = findings(&[("lib", lib), ("b", "impl crate::A { fn b() {} fn c() {} }")]);
    assert_eq!(sizes(&findings.methods), [("src/a A", 3)]);
}

#[test]
fn variables_called_of_and_other_connections_are_found() {
    let lib = "use tokio::net::TcpStream;\nfn of(it: u8) { list.map(|of| of); }\nmod tests { struct TcpStream; }";
    let other = "const A: &str = \"http://a\";\nfn b() { format!(\"http://{b}\"); let of = 1; }";
    let findings = findings(&[("lib", lib), ("b", other)]);
    assert_eq!(sizes(&findings.vague_names), [("src/a", 2)]);
    let connections = [("src/a/b.rs", 2), ("src/a/lib.rs", 1)];
    assert_eq!(sizes(&findings.connections), connections);
}

#[test]
fn a_table_allows_the_present_violations_and_little_more() {
    let rows = ["grown", "kept", "new", "shrunk"];
    let violations = rows.map(|row| (row.to_owned(), (10, Vec::new())));
    let table = [("grown", 9), ("kept", 15), ("shrunk", 16), ("gone", 6)];
    let differences = differences(&violations.into(), &table, 5);
    let rows = differences.iter().filter_map(|it| it.split(':').next());
    assert!(rows.eq(["grown", "new", "shrunk", "gone"]));
}

#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use futures::FutureExt;
use parking_lot::Mutex;
use quorate_types::{SchemaType, SchemaVersion};
use serde_json::{Value, json};

use super::*;

/// The responses by path, and the requests so far. Other paths get the status 404.
#[derive(Default)]
struct Source {
    responses: BTreeMap<String, SourceResult<Value>>,
    requests: Mutex<Vec<String>>,
}

impl Source {
    fn set(&mut self, path: &str, body: Value) {
        self.responses.insert(path.to_owned(), Ok(body));
    }

    fn append(&mut self, path: &str, item: Value) {
        let list = self.responses.entry(path.to_owned());
        let list = list.or_insert(Ok(json!([]))).as_mut().unwrap();
        list.as_array_mut().unwrap().push(item);
    }

    /// Adds version 1 of a subject, which refers to version 1 of others.
    fn add(&mut self, subject: &str, id: u32, references: &[&str]) {
        let reference = |name| json!({ "name": name, "subject": name, "version": 1 });
        let references = Value::from_iter(references.iter().map(reference));
        let body = json!({ "id": id, "schema": "\"int\"", "references": references });
        self.add_body(subject, body);
    }

    fn add_body(&mut self, subject: &str, body: Value) {
        let path = format!("/subjects/{subject}/versions");
        self.append("/subjects?deleted=true", subject.into());
        self.set(&path, json!([1]));
        self.set(&format!("{path}?deleted=true"), json!([1]));
        self.set(&format!("{path}/1?deleted=true"), body);
    }
}

#[async_trait]
impl SourceRegistry for Source {
    async fn get(&self, path: &str) -> SourceResult<Option<Value>> {
        self.requests.lock().push(path.to_owned());
        self.responses.get(path).cloned().transpose()
    }
}

#[derive(Default)]
struct Target {
    versions: Mutex<BTreeMap<VersionKey, VersionCopy>>,
    levels: Mutex<BTreeMap<Option<SubjectName>, Option<CompatibilityLevel>>>,
    writes: Mutex<usize>,
}

impl Target {
    fn first_version(&self, subject: &str) -> VersionCopy {
        self.versions.lock()[&(subject.parse().unwrap(), SchemaVersion::MIN)].clone()
    }
}

#[async_trait]
impl TargetRegistry for Target {
    async fn versions(&self) -> SourceResult<BTreeMap<VersionKey, VersionCopy>> {
        Ok(self.versions.lock().clone())
    }

    async fn import(&self, key: &VersionKey, version: &VersionCopy) -> SourceResult<VersionCopy> {
        let mut versions = self.versions.lock();
        for reference in &version.references {
            if !versions.contains_key(&(reference.subject.clone(), reference.version)) {
                let kind = SourceErrorKind::Rejected;
                return Err(SourceError::new(kind, "missing reference"));
            }
        }

        *self.writes.lock() += 1;
        versions.insert(key.clone(), version.clone());
        Ok(version.clone())
    }

    async fn level(
        &self,
        subject: Option<&SubjectName>,
    ) -> SourceResult<Option<CompatibilityLevel>> {
        Ok(self.levels.lock().get(&subject.cloned()).copied().flatten())
    }

    async fn set_level(
        &self,
        subject: Option<&SubjectName>,
        level: Option<CompatibilityLevel>,
    ) -> SourceResult<()> {
        *self.writes.lock() += 1;
        self.levels.lock().insert(subject.cloned(), level);
        Ok(())
    }
}

#[derive(Default)]
struct Fixture {
    importer: SchemaImporter,
    source: Source,
    target: Target,
}

impl Fixture {
    fn run(&mut self) -> ImportReport {
        self.source.requests.lock().clear();
        *self.target.writes.lock() = 0;
        let pass = self.importer.run(&self.source, &self.target);
        pass.now_or_never().unwrap().unwrap()
    }
}

#[test]
fn references_come_first_and_a_repeat_writes_nothing() {
    let mut fixture = Fixture::default();
    fixture.source.add("a", 7, &["c", "b"]);
    fixture.source.add("b", 8, &["c"]);
    fixture.source.add("c", 9, &[]);
    let level = json!({ "compatibilityLevel": "FULL" });
    fixture.source.set("/config/b", level);

    let report = fixture.run();
    assert!(report.failures.is_empty(), "{report:?}");
    assert_eq!((report.added_versions, report.changed_levels), (3, 1));

    fixture.run();
    assert_eq!(*fixture.target.writes.lock(), 0);
    assert_eq!(fixture.source.requests.lock().len(), 3 + 3 * 4);

    fixture.importer = SchemaImporter::default();
    fixture.run();
    assert_eq!(*fixture.target.writes.lock(), 0);
}

#[test]
fn a_subject_whose_versions_are_not_found_is_a_failure() {
    let mut fixture = Fixture::default();
    fixture.source.append("/subjects?deleted=true", "a".into());
    assert!(fixture.run().failures[0].contains("but not its versions"));
}

#[test]
fn only_soft_deletions_are_copied() {
    let mut fixture = Fixture::default();
    fixture.source.add("a", 1, &[]);
    fixture.run();

    fixture.source.responses.remove("/subjects/a/versions");
    assert_eq!(fixture.run().changed_versions, 1);
    fixture.source.set("/subjects?deleted=true", json!([]));
    fixture.run();
    assert!(fixture.target.first_version("a").is_deleted);
}

#[test]
fn a_subject_that_was_registered_again_is_a_conflict() {
    let mut fixture = Fixture::default();
    fixture.source.add("a", 1, &[]);
    fixture.run();

    fixture.source.add("a", 2, &[]);
    assert!(fixture.run().failures[0].contains("ID 2 at the source, but 1 here"));
    assert_eq!(*fixture.target.writes.lock(), 0);
}

#[test]
fn an_import_continues_past_what_it_cannot_copy() {
    let mut fixture = Fixture::default();
    let source = &mut fixture.source;
    source.set("/contexts", json!([".", ".east"]));
    source.add(":.east:a", 1, &[]);
    source.add("cycle-1", 2, &["cycle-2"]);
    source.add("cycle-2", 3, &["cycle-1"]);
    source.add_body("garbage", json!([1]));
    source.add_body("large", json!({ "id": 4, "schema": " ".repeat(2 << 20) }));
    let rules = json!({ "domainRules": [{}] });
    source.add_body("rule", json!({ "id": 5, "schema": "1", "ruleSet": rules }));
    source.add("valid", 6, &[]);
    let error = SourceError::new(SourceErrorKind::Rejected, "status 500");
    source.responses.insert("/config/valid".into(), Err(error));

    let report = fixture.run();
    assert_eq!(report.failures.len(), 7, "{report:#?}");
    assert_eq!((report.added_versions, report.warnings.len()), (1, 1));
}

#[test]
fn a_missing_type_is_guessed() {
    for (text, schema_type) in [
        (r#"{"type":"record"}"#, SchemaType::Avro),
        (r#"["null","int"]"#, SchemaType::Avro),
        (r#"{"type":"object"}"#, SchemaType::Json),
        (r#"{"oneOf":[]}"#, SchemaType::Json),
        ("message A {}", SchemaType::Protobuf),
    ] {
        let mut fixture = Fixture::default();
        let source = &mut fixture.source;
        source.add_body("a", json!({ "id": 1, "schema": "" }));
        source.set("/schemas/ids/1", json!({ "schema": text }));

        fixture.run();
        let version = fixture.target.first_version("a");
        assert_eq!((&*version.text, version.schema_type), (text, schema_type));
    }
}

#[test]
fn a_long_list_of_subjects_is_continued() {
    let mut fixture = Fixture::default();
    let names = Value::from_iter((0..1_000).map(|number| number.to_string()));
    fixture.source.set("/subjects?deleted=true", names);
    let path = "/subjects?deleted=true&offset=1000";
    fixture.source.set(path, json!(["last"]));

    assert_eq!(fixture.run().subjects, 1_001);
}

//! The paths and methods of the registry (SR-11).

use http::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use quorate_gateway::{CompareWith, DeletionTarget};
use quorate_types::{SchemaKey, SchemaVersion, SubjectName};

use crate::problem::Problem;
use crate::registry::errors::{INVALID_SUBJECT, INVALID_VERSION, UNKNOWN_SCHEMA, problem};

/// The first segments of all paths. Clients ask for `associations` and fail unless the status is 404.
pub(crate) const ROOTS: [&str; 7] = [
    "schemas",
    "subjects",
    "compatibility",
    "config",
    "mode",
    "contexts",
    "associations",
];

/// The response for a schema that was named by its ID or GUID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SchemaView {
    Object,
    Text,
    Subjects,
    Versions,
}

/// The response for a version of a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VersionView {
    Object,
    Text,
    Referrers,
}

/// A missing version is the latest one, and a missing subject stands for the registry's default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RegistryRoute {
    Types,
    Contexts,
    Schemas,
    Schema(SchemaKey, SchemaView),
    Subjects,
    Versions(SubjectName),
    Version(SubjectName, Option<SchemaVersion>, VersionView),
    Level(Option<SubjectName>),
    Mode(Option<SubjectName>),
    LookUp(SubjectName),
    Register(SubjectName),
    Test(SubjectName, CompareWith),
    Delete(SubjectName, DeletionTarget),
    SetLevel(Option<SubjectName>),
    UnsetLevel(Option<SubjectName>),
    SetMode(Option<SubjectName>),
    UnsetMode(Option<SubjectName>),
}

impl RegistryRoute {
    pub(crate) fn of(method: &Method, path: &str) -> Result<Self, Problem> {
        // The path is split before it is decoded, because subjects contain slashes.
        let segments: Vec<&str> = path.trim_matches('/').split('/').take(6).collect();
        if let Some(route) = Self::find(method.as_str(), &segments)? {
            return Ok(route);
        }

        let mut methods = ["GET", "POST", "PUT", "DELETE"].into_iter();
        if methods.any(|method| !matches!(Self::find(method, &segments), Ok(None))) {
            let problem = Problem::invalid(format!("this path does not support {method}"));
            return Err(problem.with_status(StatusCode::METHOD_NOT_ALLOWED));
        }
        Err(Problem::invalid("the schema registry has no such path")
            .with_status(StatusCode::NOT_FOUND))
    }

    fn find(method: &str, segments: &[&str]) -> Result<Option<Self>, Problem> {
        let route = match (method, segments) {
            ("GET", ["contexts"]) => Self::Contexts,
            ("GET", ["schemas"]) => Self::Schemas,
            ("GET", ["schemas", "types"]) => Self::Types,
            ("GET", ["schemas", kind @ ("ids" | "guids"), key, rest @ ..]) => {
                let view = match rest {
                    [] => SchemaView::Object,
                    ["schema"] => SchemaView::Text,
                    ["subjects"] => SchemaView::Subjects,
                    ["versions"] => SchemaView::Versions,
                    _ => return Ok(None),
                };
                Self::Schema(schema_key(kind, key)?, view)
            }

            ("GET", ["subjects"]) => Self::Subjects,
            ("POST", ["subjects", name]) => Self::LookUp(subject(name)?),
            ("DELETE", ["subjects", name]) => Self::Delete(subject(name)?, DeletionTarget::Subject),
            ("GET", ["subjects", name, "versions"]) => Self::Versions(subject(name)?),
            ("POST", ["subjects", name, "versions"]) => Self::Register(subject(name)?),
            ("GET", ["subjects", name, "versions", number, rest @ ..]) => {
                let view = match rest {
                    [] => VersionView::Object,
                    ["schema"] => VersionView::Text,
                    ["referencedby"] => VersionView::Referrers,
                    _ => return Ok(None),
                };
                Self::Version(subject(name)?, version(number)?, view)
            }
            ("DELETE", ["subjects", name, "versions", number]) => {
                let target =
                    version(number)?.map_or(DeletionTarget::Latest, DeletionTarget::Version);
                Self::Delete(subject(name)?, target)
            }

            ("POST", ["compatibility", "subjects", name, "versions"]) => {
                Self::Test(subject(name)?, CompareWith::Baseline)
            }
            ("POST", ["compatibility", "subjects", name, "versions", number]) => {
                let target = version(number)?.map_or(CompareWith::Latest, CompareWith::Version);
                Self::Test(subject(name)?, target)
            }

            (_, [root @ ("config" | "mode"), rest @ ..]) if rest.len() <= 1 => {
                let name = rest.first().map(|name| subject(name)).transpose()?;
                match (method, *root) {
                    ("GET", "config") => Self::Level(name),
                    ("PUT", "config") => Self::SetLevel(name),
                    ("DELETE", "config") => Self::UnsetLevel(name),
                    ("GET", _) => Self::Mode(name),
                    ("PUT", _) => Self::SetMode(name),
                    ("DELETE", _) => Self::UnsetMode(name),
                    _ => return Ok(None),
                }
            }
            _ => return Ok(None),
        };
        Ok(Some(route))
    }

    /// The label of the route in metrics.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Register(_) => "registry_register",
            Self::LookUp(_) | Self::Test(..) => "registry_check",
            Self::Delete(..)
            | Self::SetLevel(_)
            | Self::UnsetLevel(_)
            | Self::SetMode(_)
            | Self::UnsetMode(_) => "registry_change",
            _ => "registry_read",
        }
    }
}

fn subject(segment: &str) -> Result<SubjectName, Problem> {
    let name = percent_decode_str(segment).decode_utf8();
    let name = name.map_err(|_| problem(INVALID_SUBJECT, "a subject's name must be UTF-8"))?;
    SubjectName::new(&name).map_err(|error| problem(INVALID_SUBJECT, error))
}

fn version(segment: &str) -> Result<Option<SchemaVersion>, Problem> {
    if segment.eq_ignore_ascii_case("latest") || segment == "-1" {
        return Ok(None);
    }
    let version = segment.parse();
    version
        .map(Some)
        .map_err(|reason| problem(INVALID_VERSION, format!("a version {reason}, or `latest`")))
}

fn schema_key(kind: &str, segment: &str) -> Result<SchemaKey, Problem> {
    let key = match kind {
        "ids" => segment.parse().ok().map(SchemaKey::Id),
        _ => segment.parse().ok().map(SchemaKey::Guid),
    };
    key.ok_or_else(|| problem(UNKNOWN_SCHEMA, "no schema can have this ID or GUID"))
}

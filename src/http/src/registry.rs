//! Confluent's Schema Registry API, at the root of the client port (SR-11). Unlike the routes below `/v1`, it ignores
//! unknown fields and parameters, because clients send those of newer registries.

pub(crate) mod errors;
mod reads;
mod responses;
pub(crate) mod route;
mod writes;

use axum::body::Body;
use axum::response::Response;
use quorate_gateway::{Admission, Caller};
use quorate_metadata::VersionScope;

use crate::parameters::Parameters;
use crate::problem::Problem;
use crate::registry::responses::Responder;
use crate::registry::route::RegistryRoute;

/// A request that has been authenticated and admitted.
struct RegistryRequest<'a> {
    admission: &'a Admission,
    caller: &'a Caller,
    parameters: Parameters,
}

impl RegistryRequest<'_> {
    /// Reads a boolean parameter. Python sends `True`.
    fn flag(&mut self, name: &str) -> bool {
        let values = self.parameters.take_all(name);
        values
            .iter()
            .any(|value| value.eq_ignore_ascii_case("true"))
    }

    fn scope(&mut self) -> VersionScope {
        if self.flag("deleted") {
            VersionScope::All
        } else {
            VersionScope::Live
        }
    }

    fn responder(&self) -> Responder<'_> {
        Responder {
            admission: self.admission,
            caller: self.caller,
        }
    }
}

pub(crate) async fn run(
    admission: &Admission,
    caller: &Caller,
    route: &RegistryRoute,
    parameters: Parameters,
    body: Body,
) -> Result<Response, Problem> {
    let request = RegistryRequest {
        admission,
        caller,
        parameters,
    };

    match route {
        RegistryRoute::Types => request.types().await,
        RegistryRoute::Contexts => request.responder().json(["."]).await,
        RegistryRoute::Schemas => request.list_schemas().await,
        RegistryRoute::Schema(key, view) => request.schema(*key, *view).await,
        RegistryRoute::Subjects => request.list_subjects().await,
        RegistryRoute::Versions(subject) => request.list_versions(subject).await,
        RegistryRoute::Version(subject, version, view) => {
            request.version(subject, *version, *view).await
        }
        RegistryRoute::Level(subject) => request.level(subject.as_ref()).await,
        RegistryRoute::Mode(subject) => request.mode(subject.as_ref()).await,
        RegistryRoute::LookUp(subject) => request.look_up(subject, body).await,
        RegistryRoute::Register(subject) => request.register(subject, body).await,
        RegistryRoute::Test(subject, target) => request.test(subject, *target, body).await,
        RegistryRoute::Delete(subject, target) => request.delete(subject, *target).await,
        RegistryRoute::SetLevel(subject) => request.set_level(subject.as_ref(), body).await,
        RegistryRoute::UnsetLevel(subject) => request.unset_level(subject.as_ref()).await,
        RegistryRoute::SetMode(subject) => request.set_mode(subject.as_ref(), body).await,
        RegistryRoute::UnsetMode(subject) => request.unset_mode(subject.as_ref()).await,
    }
}

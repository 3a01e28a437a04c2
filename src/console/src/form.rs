//! The values of a form and its validation error, with which a refused form is displayed again.

use maud::{Html, html};
use quorate_types::RequestError;
use quorate_types::words::sentence;

use crate::address::PageUrl;
use crate::format::{error_sentence, with_code};

/// The reason why a form was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FormError {
    /// The invalid field, or `None` if the error concerns the form as a whole.
    pub(crate) field: Option<&'static str>,
    /// A complete sentence.
    pub(crate) reason: String,
}

impl FormError {
    pub(crate) fn at(field: &'static str, reason: impl Into<String>) -> Self {
        Self {
            field: Some(field),
            reason: sentence(&reason.into()),
        }
    }

    /// Attaches the error to a field.
    pub(crate) fn at_field(self, field: &'static str) -> Self {
        Self {
            field: Some(field),
            ..self
        }
    }
}

impl From<RequestError> for FormError {
    fn from(error: RequestError) -> Self {
        Self {
            field: None,
            reason: error_sentence(error.code, &error.message),
        }
    }
}

impl From<&str> for FormError {
    fn from(reason: &str) -> Self {
        Self {
            field: None,
            reason: sentence(reason),
        }
    }
}

/// The state of a form on a page: either new, or submitted and refused.
pub(crate) struct Form {
    values: PageUrl,
    error: Option<FormError>,
}

impl Form {
    /// Creates a new form, whose initial values come from the query of the page's URL.
    pub(crate) fn new(url: &PageUrl) -> Self {
        Self {
            values: url.clone(),
            error: None,
        }
    }

    /// Creates a form that was submitted with `values` and refused.
    pub(crate) fn refused(values: PageUrl, error: FormError) -> Self {
        Self {
            values,
            error: Some(error),
        }
    }

    /// The value of a field, or `None` if it is empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name)
    }

    /// The value to display in a field. A field that was submitted empty stays empty instead of showing `default`.
    pub(crate) fn value<'a>(&'a self, name: &str, default: &'a str) -> &'a str {
        let initial = if self.error.is_some() { "" } else { default };
        self.get(name).unwrap_or(initial)
    }

    pub(crate) fn values(&self) -> &PageUrl {
        &self.values
    }

    /// Renders a field with its label and its error, if any.
    pub(crate) fn field(&self, name: &str, label: &str, input: &Html) -> Html {
        let error = self
            .error
            .as_ref()
            .filter(|error| error.field == Some(name));
        html! {
            label {
                (label) (input)
                @if let Some(error) = error { span.bad role="alert" { (with_code(&error.reason)) } }
            }
        }
    }

    /// Renders the error that concerns the form as a whole, if any.
    pub(crate) fn problem(&self) -> Html {
        let error = self.error.as_ref().filter(|error| error.field.is_none());
        html! { @if let Some(error) = error { p.bad role="alert" { (with_code(&error.reason)) } } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_keeps_the_name_of_the_user() {
        let code = quorate_types::ErrorCode::TopicAuthorizationFailed;
        let denial = RequestError::new(code, "alice may not write to topic orders");
        let form = Form::refused(PageUrl::default(), denial.into());
        let html = form.problem().into_string();
        assert!(
            html.contains("alice may not write to topic orders."),
            "{html}"
        );
    }

    #[test]
    fn a_refused_form_keeps_what_was_typed() {
        let values = PageUrl::parse("?name=a+b&partitions=");
        let error = FormError::at("name", "no spaces");
        let form = Form::refused(values, error);
        assert_eq!(
            (form.value("name", ""), form.value("partitions", "6")),
            ("a b", "")
        );
        let html = form.field("name", "Name", &html! {}).into_string();
        assert!(html.contains("No spaces."), "{html}");
        let other = form.field("partitions", "Partitions", &html! {});
        assert!(!other.into_string().contains("No spaces"));
        assert!(form.problem().into_string().is_empty());
        assert_eq!(Form::new(&PageUrl::default()).value("partitions", "6"), "6");
    }
}

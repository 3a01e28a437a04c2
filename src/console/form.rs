//! What was typed into a form, and why it was refused. The form then comes back with both.

use maud::{Markup, html};
use quorate_client::ClientError;
use quorate_types::RequestError;
use quorate_types::words::sentence;

use crate::address::PageAddress;
use crate::format::{error_sentence, with_code};

/// Why a change was not carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refused {
    /// The field that is wrong; `None` if the reason lies elsewhere.
    pub(crate) field: Option<&'static str>,
    /// A complete sentence.
    pub(crate) why: String,
}

impl Refused {
    pub(crate) fn at(field: &'static str, why: impl Into<String>) -> Self {
        Self {
            field: Some(field),
            why: sentence(&why.into()),
        }
    }

    /// The same refusal, shown at a field.
    pub(crate) fn at_field(self, field: &'static str) -> Self {
        Self {
            field: Some(field),
            ..self
        }
    }
}

impl From<RequestError> for Refused {
    fn from(error: RequestError) -> Self {
        Self {
            field: None,
            why: error_sentence(error.code, &error.message),
        }
    }
}

impl From<ClientError> for Refused {
    fn from(error: ClientError) -> Self {
        let why = match error {
            ClientError::Refused(refusal) => error_sentence(refusal.code, &refusal.message),
            other => sentence(&other.to_string()),
        };
        Self { field: None, why }
    }
}

impl From<&str> for Refused {
    fn from(why: &str) -> Self {
        Self {
            field: None,
            why: sentence(why),
        }
    }
}

/// A form on a page, new or refused.
pub(crate) struct Form {
    typed: PageAddress,
    pub(crate) refused: Option<Refused>,
}

impl Form {
    /// A form whose fields may have values in the page's address.
    pub(crate) fn new(address: &PageAddress) -> Self {
        Self {
            typed: address.clone(),
            refused: None,
        }
    }

    /// A form that was sent with these values, and refused.
    pub(crate) fn refused(typed: PageAddress, refused: Refused) -> Self {
        Self {
            typed,
            refused: Some(refused),
        }
    }

    /// What a field holds.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.typed.get(name)
    }

    /// What to show in a field. A refused form keeps its empty fields, too.
    pub(crate) fn value<'a>(&'a self, name: &str, default: &'a str) -> &'a str {
        let initial = if self.refused.is_some() { "" } else { default };
        self.get(name).unwrap_or(initial)
    }

    pub(crate) fn typed(&self) -> &PageAddress {
        &self.typed
    }

    /// A field with its label, and with what is wrong with it.
    pub(crate) fn field(&self, name: &str, label: &str, input: &Markup) -> Markup {
        let problem = self.refused.as_ref();
        let here = problem.filter(|refused| refused.field == Some(name));
        html! {
            label {
                (label) (input)
                @if let Some(refused) = here { span.bad role="alert" { (with_code(&refused.why)) } }
            }
        }
    }

    /// The message about the form as a whole, if there is one.
    pub(crate) fn problem(&self) -> Markup {
        let problem = self.refused.as_ref();
        let whole = problem.filter(|refused| refused.field.is_none());
        html! { @if let Some(refused) = whole { p.bad role="alert" { (with_code(&refused.why)) } } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_keeps_the_name_of_the_user() {
        let code = quorate_types::ErrorCode::TopicAuthorizationFailed;
        let denial = RequestError::new(code, "alice may not write to topic orders");
        let form = Form::refused(PageAddress::default(), denial.into());
        let shown = form.problem().into_string();
        assert!(
            shown.contains("alice may not write to topic orders."),
            "{shown}"
        );
    }

    #[test]
    fn a_refused_form_keeps_what_was_typed() {
        let typed = PageAddress::parse("?name=a+b&partitions=");
        let refused = Refused::at("name", "no spaces");
        let form = Form::refused(typed, refused);
        assert_eq!(
            (form.value("name", ""), form.value("partitions", "6")),
            ("a b", "")
        );
        let shown = form.field("name", "Name", &html! {}).into_string();
        assert!(shown.contains("No spaces."), "{shown}");
        let other = form.field("partitions", "Partitions", &html! {});
        assert!(!other.into_string().contains("No spaces"));
        assert!(form.problem().into_string().is_empty());
        assert_eq!(
            Form::new(&PageAddress::default()).value("partitions", "6"),
            "6"
        );
    }
}

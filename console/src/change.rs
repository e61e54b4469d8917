//! The input and the result of a handler that changes something.

use std::sync::{Arc, OnceLock};

use askama::Template;
use axum::{
    Extension,
    extract::FromRequestParts,
    http::request::Parts,
    response::{IntoResponse, Response},
};
use postrider_patterns::operations::{ChangeRecord, ChangedSubjects};

use crate::{
    format::link,
    page::{Failure, Page},
};

/// A POST request that has passed the checks of the frame.
#[derive(Clone)]
pub(crate) struct Change {
    pub(crate) action: String,
    pub(crate) fields: Arc<[(String, String)]>,
    /// The page with the form.
    pub(crate) back: String,
    /// The page that shows how far the change is. The browser goes there if it takes long.
    pub(crate) progress: Arc<OnceLock<String>>,
    pub(crate) record: ChangeRecord,
    /// The subjects that the request does not name. The frame records them.
    pub(crate) changed: ChangedSubjects,
}

/// What a confirmation shows.
#[derive(Clone, Default)]
pub(crate) struct Question {
    pub(crate) title: String,
    pub(crate) consequence: String,
    /// Names the effect and its object, so that it cannot be taken for leaving the page.
    pub(crate) button: String,
    /// What the change would do that may not be meant.
    pub(crate) warnings: Vec<String>,
    /// Labelled texts, such as the conditions of a selection.
    pub(crate) facts: Vec<(&'static str, String)>,
    /// The first IDs of its target.
    pub(crate) members: Vec<String>,
    /// The path of the page that shows one of them by its `id`.
    pub(crate) member_page: Option<&'static str>,
    pub(crate) unlisted_members: u64,
    /// Labelled JSON.
    pub(crate) bodies: Vec<(&'static str, String)>,
    /// The field and the label of a checkbox.
    pub(crate) option: Option<(&'static str, String)>,
}

impl Question {
    pub(crate) fn new(title: &str, consequence: &str, button: &str) -> Self {
        Self {
            title: title.to_owned(),
            consequence: consequence.to_owned(),
            button: button.to_owned(),
            ..Self::default()
        }
    }
}

#[derive(Template)]
#[template(path = "confirm.html")]
struct Confirmation<'a> {
    change: &'a Change,
    question: &'a Question,
}

impl Confirmation<'_> {
    /// Leaves out the only one if the title names it.
    fn members(&self) -> &[String] {
        match &self.question.members[..] {
            [only] if self.question.member_page.is_none() && self.question.title.contains(only) => {
                &[]
            }
            all => all,
        }
    }

    fn member_link(&self, id: &str) -> Option<String> {
        self.question.member_page.map(|path| link(path, &[("id", id)]))
    }
    /// Whether the form passes a field on unseen. The others have controls.
    fn is_hidden(&self, field: &str) -> bool {
        field != "reason" && self.question.option.as_ref().is_none_or(|(name, _)| *name != field)
    }
}

impl Change {
    /// Returns the values of a field of the form.
    pub(crate) fn fields<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.fields.iter().filter(move |(it, _)| it == name).map(|(_, value)| value.as_str())
    }

    /// Returns the number in a field of the form, unless that is empty.
    pub(crate) fn number(&self, name: &str) -> Result<Option<u32>, Failure> {
        let Some(text) = self.fields(name).map(str::trim).find(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let number = text.parse().ok().filter(|number| *number > 0);
        number.map(Some).ok_or_else(|| {
            Failure::invalid(format!("The field '{name}' needs a whole number from 1."))
        })
    }

    /// Returns the first value of a field, or an empty text.
    pub(crate) fn field<'a>(&'a self, name: &'a str) -> &'a str {
        self.fields(name).next().unwrap_or_default()
    }

    /// Fails with a page that asks the question, unless the request comes from that page. A change that destroys something needs
    /// [`agreed`](crate::questions::agreed) instead.
    pub(crate) fn confirm(
        &self,
        question: impl AsRef<str>,
        consequence: impl AsRef<str>,
        button: &str,
    ) -> Result<(), Failure> {
        if self.is_confirmed() {
            return Ok(());
        }
        Err(self.ask(&Question::new(question.as_ref(), consequence.as_ref(), button)))
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.fields("confirmed").any(|value| value == "yes")
    }

    /// Returns the page of a question, which ends the request without a change.
    pub(crate) fn ask(&self, question: &Question) -> Failure {
        Page::new("Confirm", &Confirmation { change: self, question })
            .map_or_else(|failure| failure, Failure::unconfirmed)
    }
}

impl<S: Sync> FromRequestParts<S> for Change {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        parts.extensions.get().cloned().ok_or_else(|| Failure::invalid("A change needs POST."))
    }
}

/// A change that has succeeded. The frame logs it, and redirects to a page that shows the message.
#[derive(Debug, Clone)]
pub(crate) struct Done {
    pub(crate) message: String,
    pub(crate) next: String,
}

impl Done {
    pub(crate) fn new(message: impl Into<String>, next: impl Into<String>) -> Self {
        Self { message: message.into(), next: next.into() }
    }

    /// Adds a sentence to the message, if there is one.
    pub(crate) fn and(mut self, sentence: Option<String>) -> Self {
        self.message.extend(sentence.map(|it| format!(" {it}")));
        self
    }
}

impl IntoResponse for Done {
    fn into_response(self) -> Response {
        Extension(self).into_response()
    }
}

//! Puts the result of a handler into the layout that all pages share.

use askama::Template;
use axum::{
    http::StatusCode,
    response::{Html, IntoResponse, Response},
};

use crate::{
    app::App,
    assets,
    page::{Failure, Page},
    sessions::Rights,
};

struct Section {
    path: &'static str,
    name: &'static str,
    /// The key after `g`.
    key: char,
}

const SECTIONS: [Section; 11] = [
    Section { path: "/", name: "Overview", key: 'o' },
    Section { path: "/map", name: "Map", key: 'm' },
    Section { path: "/running", name: "Running", key: 'r' },
    Section { path: "/dead-letters", name: "Dead letters", key: 'd' },
    Section { path: "/tasks", name: "Tasks", key: 't' },
    Section { path: "/schedules", name: "Schedules", key: 'h' },
    Section { path: "/sagas", name: "Sagas", key: 's' },
    Section { path: "/events", name: "Events", key: 'e' },
    Section { path: "/projections", name: "Projections", key: 'p' },
    Section { path: "/outbox", name: "Outbox", key: 'b' },
    Section { path: "/changes", name: "Changes", key: 'c' },
];

/// What the layout shows of a request.
pub(crate) struct Visit {
    pub(crate) path: String,
    /// The page to return to after a failed change or after signing in.
    pub(crate) back: String,
    pub(crate) is_post: bool,
    pub(crate) rights: Rights,
    /// The message of the change that has led here.
    pub(crate) done: Option<String>,
}

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    visit: &'a Visit,
    page: &'a Page,
    error: &'a str,
    sections: &'a [Section],
    current: &'a str,
    broker: Option<String>,
    version: u64,
    offers_sign_in: bool,
    offers_sign_out: bool,
}

#[derive(Template)]
#[template(path = "failure.html")]
struct FailurePage<'a> {
    failure: &'a Failure,
    visit: &'a Visit,
    retries: bool,
}

#[derive(Template)]
#[template(path = "sign_in.html")]
struct SignIn<'a> {
    visit: &'a Visit,
}

impl Visit {
    pub(crate) fn show(&self, app: &App, result: Result<Page, Failure>) -> Response {
        let (status, page, error) = match result {
            Ok(page) => (StatusCode::OK, Ok(page), String::new()),
            Err(Failure { status, page: Some(page), text, .. }) => (status, Ok(*page), text),
            Err(Failure { status: status @ StatusCode::UNAUTHORIZED, text, .. }) => {
                (status, Page::new("Sign in", &SignIn { visit: self }), text)
            }
            Err(failure) => (failure.status, self.explain(&failure), String::new()),
        };
        match page.and_then(|page| self.render(app, &page, &error)) {
            Ok(html) => (status, Html(html)).into_response(),
            Err(failure) => (failure.status, failure.text).into_response(),
        }
    }

    fn explain(&self, failure: &Failure) -> Result<Page, Failure> {
        let retries = !self.is_post && failure.status == StatusCode::SERVICE_UNAVAILABLE;
        let page = Page::new(&failure.title, &FailurePage { failure, visit: self, retries })?;
        Ok(if retries { page.live() } else { page })
    }

    fn render(&self, app: &App, page: &Page, error: &str) -> Result<String, Failure> {
        let section = SECTIONS.iter().rfind(|section| self.path.starts_with(section.path));
        let transport = app.transport().ok().filter(|_| self.rights != Rights::Nothing);
        let layout = Layout {
            visit: self,
            page,
            error,
            sections: &SECTIONS,
            current: section.map_or("", |section| section.path),
            broker: transport.map(|transport| transport.url().to_owned()),
            version: assets::version(),
            offers_sign_in: app.access().offers_sign_in() && self.rights == Rights::ReadOnly,
            offers_sign_out: !app.access().is_mounted && self.rights != Rights::Nothing,
        };
        Ok(app.access().base.add_to_links(layout.render().map_err(Failure::internal)?))
    }
}

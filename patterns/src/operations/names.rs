//! Finds the service and the part that an operator has named.

use postrider_core::{Error, ErrorKind, Result};

use super::{Overview, PartOverview, ServiceOverview};

pub(super) fn service<'a>(overview: &'a Overview, name: &str) -> Result<&'a ServiceOverview> {
    overview.service(name).ok_or_else(|| {
        let known = match list(overview.services.iter().map(|it| &*it.name)) {
            known if known.is_empty() => {
                "no service is known; check the virtual host and the prefix".to_owned()
            }
            known => format!("the services are {known}"),
        };
        Error::new(ErrorKind::NotFound, "find", format!("there is no service '{name}'; {known}"))
    })
}

/// Prefers the whole name, then a queue or the name without its kind, then any piece of the name.
pub(super) fn part<'a>(
    service: &'a ServiceOverview,
    name: &str,
    needs_whole_name: bool,
) -> Result<&'a PartOverview> {
    let is_whole = |part: &PartOverview| {
        part.name == name
            || part.name.split_once(' ').is_some_and(|(_kind, rest)| rest == name)
            || part.queues.iter().any(|queue| queue == name)
    };
    let rules: [&dyn Fn(&PartOverview) -> bool; 3] =
        [&|part| part.name == name, &is_whole, &|part| {
            !name.is_empty() && part.name.contains(name)
        }];
    for rule in rules {
        match &service.parts.iter().filter(|part| rule(part)).collect::<Vec<_>>()[..] {
            [] => {}
            [part] if needs_whole_name && !is_whole(part) => {
                let why = format!(
                    "the service '{}' has no part '{name}'; did you mean '{}'?",
                    service.name, part.name
                );
                return Err(Error::new(ErrorKind::NotFound, "find", why));
            }
            [part] => return Ok(part),
            several => {
                let names = list(several.iter().map(|part| &*part.name));
                let why = format!("'{name}' fits several parts: {names}");
                return Err(Error::new(ErrorKind::Invalid, "find", why));
            }
        }
    }
    let known = match list(service.parts.iter().map(|part| &*part.name)) {
        known if known.is_empty() => "it has no parts".to_owned(),
        known => format!("its parts are {known}"),
    };
    let why = format!("the service '{}' has no part '{name}'; {known}", service.name);
    Err(Error::new(ErrorKind::NotFound, "find", why))
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(|name| format!("'{name}'")).collect::<Vec<_>>().join(", ")
}

//! Reads the admin endpoint of a service.

use std::time::Duration;

use crate::Result;

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn read(address: &str, route: &str) -> Result<String> {
    let address = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/');
    let request = ureq::get(format!("http://{address}/{route}"));
    let response = request.config().timeout_global(Some(TIMEOUT)).build().call();
    let text = response.and_then(|mut response| response.body_mut().read_to_string());
    text.map_err(|error| {
        let question = "Is it the address that the service passes to `Service::admin`";
        let version = match error {
            ureq::Error::StatusCode(404) => ", and is the service's Postrider as new as this tool",
            _ => "",
        };
        format!("cannot read the {route} from {address}: {error}. {question}{version}?").into()
    })
}

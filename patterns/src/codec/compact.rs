//! Recognizes the compact forms in which serde writes UUIDs and network addresses to MessagePack.

use std::net::{IpAddr, SocketAddr};

use uuid::Uuid;

use super::value::Value;

/// Returns the text of a UUID, which is 16 bytes.
pub(crate) fn uuid(value: &Value) -> Option<String> {
    let Value::Bytes(bytes) = value else { return None };
    Uuid::from_slice(bytes).ok().map(|id| id.to_string())
}

/// Returns the text of an `IpAddr` or `SocketAddr`, such as `{"V4":[192,0,2,1]}`.
pub(crate) fn tagged_address(value: &Value) -> Option<String> {
    let Value::Map(entries) = value else { return None };
    let [(version, address)] = &entries[..] else { return None };
    matches!(version.as_text()?, "V4" | "V6").then(|| bare_address(address))?
}

/// Returns the text of an address of one IP version, such as `[192,0,2,1]` or `[[192,0,2,1],80]`.
pub(super) fn bare_address(value: &Value) -> Option<String> {
    Some(match value.as_list()? {
        [Value::List(host), Value::Int(port)] => {
            SocketAddr::new(ip(host)?, u16::try_from(*port).ok()?).to_string()
        }
        host => ip(host)?.to_string(),
    })
}

fn ip(items: &[Value]) -> Option<IpAddr> {
    octets::<4>(items).map(IpAddr::from).or_else(|| octets::<16>(items).map(IpAddr::from))
}

fn octets<const N: usize>(items: &[Value]) -> Option<[u8; N]> {
    let mut octets = [0; N];
    for (octet, item) in octets.iter_mut().zip(<&[Value; N]>::try_from(items).ok()?) {
        let Value::Int(number) = item else { return None };
        *octet = u8::try_from(*number).ok()?;
    }
    Some(octets)
}

use clap::{Args, builder::NonEmptyStringValueParser};
use postrider::dead_letters::DeadLetterFilter;

use crate::operate::bulk::{Time, parse_past};

#[derive(Args)]
pub(super) struct Filter {
    /// Only those with this error code, such as UNDECODABLE
    #[arg(long)]
    code: Option<String>,
    /// Only those of this message type, such as order.created
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,
    /// Only those with this header; can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// Only those of this group, as `groups` prints it
    #[arg(long, value_parser = parse_group)]
    group: Option<String>,
    /// Only those with this text in an ID, a header or the body, in any case. A number must match completely
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true, value_parser = NonEmptyStringValueParser::new())]
    pub(super) containing: Option<String>,
    /// Only those that have failed since this time, or within an age such as 2h
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    since: Option<Time>,
    /// Only those that have failed before this time, or are older than an age such as 30d
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    before: Option<Time>,
}

impl Filter {
    pub(super) fn build(self) -> DeadLetterFilter {
        let mut filter = DeadLetterFilter::all();
        filter = self.code.into_iter().fold(filter, DeadLetterFilter::code);
        filter = self.message_type.into_iter().fold(filter, DeadLetterFilter::message_type);
        for (name, wanted) in self.headers {
            filter = filter.matching(move |dead| {
                dead.readable_headers().any(|(own, value)| own == name && value == wanted)
            });
        }
        filter = self.containing.into_iter().fold(filter, DeadLetterFilter::containing);
        filter = self.since.into_iter().fold(filter, DeadLetterFilter::since);
        filter = self.before.into_iter().fold(filter, DeadLetterFilter::before);
        match self.group {
            Some(group) => filter.matching(move |dead| dead.cause().id() == group),
            None => filter,
        }
    }
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn parse_group(text: &str) -> Result<String, &'static str> {
    let is_valid = text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then(|| text.to_ascii_lowercase()).ok_or("expected 12 hexadecimal digits")
}

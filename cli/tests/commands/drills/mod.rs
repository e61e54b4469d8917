//! Incidents of a service on RabbitMQ and PostgreSQL, which are found and repaired from the command line, and in Chromium.
//! Those of the command line also run with PostgreSQL alone.
//!
//! With `POSTRIDER_DRILL_SECONDS`, an incident and its end must each be visible within that time, which needs an idle machine.
//! With `POSTRIDER_DRILL_SCREENSHOTS`, the drills save the pages of repairs in that folder.

mod billing;
mod browser;
mod chromium;
mod command_line;
mod leftovers;
mod nginx;
mod orders;
mod pages;
mod process;
mod tag_browser;
mod wait;

//! Where a new service gets Postrider from.

use std::path::{Path, absolute};

use crate::Result;

pub(super) enum Source {
    /// The path of a clone, from the folder of the service.
    Clone(String),
    Git(String),
    /// The packages with the version of this tool.
    Release,
}

impl Source {
    pub(super) fn of_this_tool(service: &Path) -> Result<Self> {
        // Packaging resolves inherited keys. A missing clone would not prove that this is a release.
        if !include_str!("../../Cargo.toml").contains("version.workspace") {
            return Ok(Self::Release);
        }
        let tool = Path::new(env!("CARGO_MANIFEST_DIR"));
        Self::clone_for(service, tool.parent().unwrap_or(tool))
    }

    pub(super) fn git(url: &str) -> Result<Self> {
        if !url.contains("://") {
            return Err("--git needs a URL that begins with https://, ssh:// or file://".into());
        }
        Ok(Self::Git(quotable(url.to_owned())?))
    }

    pub(super) fn clone_for(service: &Path, clone: &Path) -> Result<Self> {
        let clone = absolute(clone)?;
        if !clone.join("postrider/Cargo.toml").is_file() {
            let advice = "add --postrider FOLDER or --git URL";
            return Err(format!("{} is not a clone of Postrider; {advice}", clone.display()).into());
        }
        let parent = service.parent().and_then(|parent| parent.canonicalize().ok());
        if parent
            .is_some_and(|parent| clone.canonicalize().is_ok_and(|clone| parent.starts_with(clone)))
        {
            return Err("create the service outside of the clone, for example in ../NAME".into());
        }
        Ok(Self::Clone(quotable(path_from(service, &clone))?))
    }

    pub(super) fn manifest(&self, template: &str) -> String {
        let source = match self {
            Self::Clone(path) => format!("path = \"{path}/postrider\""),
            Self::Git(url) => format!("git = \"{url}\""),
            Self::Release => format!("version = \"{}\"", env!("CARGO_PKG_VERSION")),
        };
        template.replace("path = \"../../postrider\"", &source)
    }

    /// Only a clone has to be copied into the image.
    pub(super) fn dockerfile(&self, template: &str) -> String {
        match self {
            Self::Clone(path) => template
                .replace("postrider=..", &format!("postrider={path}"))
                .replace("--from=postrider . ..", &format!("--from=postrider . {path}")),
            Self::Git(_) | Self::Release => {
                let lines = template.split_inclusive('\n');
                let text: String =
                    lines.filter(|line| !line.contains("--from=postrider")).collect();
                text.replace(" --build-context postrider=..", "")
            }
        }
    }
}

/// Refuses text that would end a string or a line of the generated files.
fn quotable(text: String) -> Result<String> {
    if text.contains(|c: char| c.is_control() || c == '"' || c == '\\') {
        return Err(format!("{text} contains a quote, a backslash or a control character").into());
    }
    Ok(text)
}

/// Relative for folders that are next to each other, because they may be moved together.
fn path_from(folder: &Path, clone: &Path) -> String {
    let parent = |path: &Path| path.parent().and_then(|parent| parent.canonicalize().ok());
    let path = match clone.file_name() {
        Some(name) if parent(clone) == parent(folder) => Path::new("..").join(name),
        _ => clone.to_owned(),
    };
    path.display().to_string().replace('\\', "/")
}

//! Keeps samples of messages in the repository of a service, and reads them with today's code.

mod fields;
mod sealed;

use std::{
    collections::BTreeSet,
    env, fmt, fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use postrider_patterns::{
    Codec, CodecError, Event, Request, Task, TaskWithResult, version::Versions,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

const UNSAFE_IN_FILE_NAMES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');

/// The extension of the copy in MessagePack.
const PACKED: &str = "msgpack";

const JSON: &str = Codec::Json.content_type();

/// A test that fails if today's types cannot read what earlier ones have sent, or lose a field of it.
///
/// Give it an example of each message, with a value in each field, and of each variant of an enum. It saves the example as
/// a file whenever its version or its fields are new. Commit those files.
///
/// A field counts as lost if other values in it do not change what today's type reads. That also covers conversions, except for
/// their enums. Of
/// Protobuf, the field numbers within one version are compared. Other encodings are only decoded. The content of a sealed field
/// needs [an example of its own](Self::sealed).
///
/// # Example
///
/// ```no_run
/// use postrider::Event;
/// use postrider_testkit::Samples;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct Price { cents: u64 }
/// impl Event for Price { const TYPE: &'static str = "price"; }
///
/// Samples::new("tests/samples").event(&Price { cents: 500 }).dropping("note").check();
/// ```
#[must_use = "call check"]
pub struct Samples {
    folder: PathBuf,
    examples: Vec<Example>,
}

/// Decodes data of a version with today's type, and encodes that as JSON.
type Reread = Box<dyn Fn(u32, Codec, &[u8]) -> Result<Value, CodecError>>;

struct Example {
    /// One for each name, beginning with the current one.
    folders: Vec<PathBuf>,
    version: u32,
    value: Result<Value, CodecError>,
    /// Some types, such as a UUID, have another form in the default codec.
    packed: Option<Bytes>,
    reread: Reread,
    dropped: Vec<String>,
    /// Set if this is the content of a sealed field.
    content_of: Option<sealed::Field>,
}

impl Samples {
    /// Uses a folder, which no other test may use. Cargo runs tests in the folder of their package.
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self { folder: folder.into(), examples: Vec::new() }
    }

    /// Adds an example of an event.
    pub fn event<E: Event>(self, example: &E) -> Self {
        self.message("event", Versions::of_event(), example)
    }

    /// Adds an example of a task.
    pub fn task<T: Task>(self, example: &T) -> Self {
        self.message("task", Versions::of_task(), example)
    }

    /// Adds an example of a request, a command or a query.
    pub fn request<R: Request>(self, example: &R) -> Self {
        self.message("request", Versions::of_request(), example)
    }

    /// Adds an example of the reply to `R`.
    pub fn reply<R: Request>(self, example: &R::Reply) -> Self {
        self.add("reply", Versions::<R>::of_request(), example, unconverted::<R::Reply>())
    }

    /// Adds an example of the result of `T`.
    pub fn result<T: TaskWithResult>(self, example: &T::Output) -> Self {
        self.add("result", Versions::<T>::of_task(), example, unconverted::<T::Output>())
    }

    /// Allows the type of the last example to lose a field, such as `address.fax`, with all fields in it.
    pub fn dropping(mut self, field: impl Into<String>) -> Self {
        if let Some(last) = self.examples.last_mut() {
            last.dropped.push(field.into());
        }
        self
    }

    fn message<T: Serialize + 'static>(
        self,
        kind: &str,
        versions: Versions<T>,
        example: &T,
    ) -> Self {
        let reread: Reread = Box::new(move |version, codec, data| {
            to_json(&versions.decode(version, codec.content_type(), data)?)
        });
        self.add(kind, versions, example, reread)
    }

    fn add<T>(
        mut self,
        kind: &str,
        versions: Versions<T>,
        example: &impl Serialize,
        reread: Reread,
    ) -> Self {
        let folder = |name| {
            self.folder.join(format!("{kind}.{}", utf8_percent_encode(name, UNSAFE_IN_FILE_NAMES)))
        };
        let (folders, version) = (versions.names().map(folder).collect(), versions.current());
        self.examples.push(Example {
            folders,
            version,
            value: to_json(example),
            packed: postrider_patterns::codec::keeping_plain(|| Codec::MessagePack.encode(example))
                .ok(),
            reread,
            dropped: Vec::new(),
            content_of: None,
        });
        self
    }

    /// Reads all samples, and then saves the new examples. It never changes or deletes a sample.
    ///
    /// # Panics
    ///
    /// If a sample has no type, cannot be read or loses a field, or if a sealed field has no [example](Self::sealed). Nothing is
    /// saved then. If the variable `CI` is set, a new example fails too, because its file would not be committed.
    #[track_caller]
    pub fn check(self) {
        let problems = self.problems(env::var_os("CI").is_none());
        assert!(
            problems.is_empty(),
            "the samples of messages do not fit:\n{}",
            problems.join("\n")
        );
    }

    fn problems(&self, may_save: bool) -> Vec<String> {
        let at = |path: &Path, problem: Problem| format!("{}: {problem}", path.display());
        let files = match files_below(&self.folder) {
            Ok(files) => files,
            Err(error) => return vec![at(&self.folder, error.into())],
        };
        let problems: Vec<_> = files
            .iter()
            .filter_map(|file| Some(at(file, self.read(file).err()?)))
            .chain(self.unchecked_fields())
            .collect();
        if !problems.is_empty() {
            return problems;
        }
        let mut unused = files;
        let mut save = |it: &Example| it.save(&mut unused, may_save).err();
        self.examples.iter().filter_map(|it| Some(at(&it.folders[0], save(it)?))).collect()
    }

    fn read(&self, file: &Path) -> Result<(), Problem> {
        let version = version_of(file)
            .ok_or("the name of a sample begins with its version, as in v1-1.json")?;
        let named =
            self.examples.iter().filter(|it| it.folders.iter().any(|it| file.starts_with(it)));
        let example = named.clone().min_by_key(|it| (it.version < version, it.version)).ok_or(
            "no example has this name; add it to the former names of its type, or delete the folder if no such message is left",
        )?;
        let reread =
            |sample: &Value| (example.reread)(version, Codec::Json, sample.to_string().as_bytes());
        let sample = load(file)?;
        let mut lost = fields::lost(&sample, version == example.version, reread)?;
        self.read_plain_contents(example, &sample)?;
        let packed = file.with_extension(PACKED);
        if packed.try_exists()? {
            (example.reread)(version, Codec::MessagePack, &fs::read(packed)?)?;
        }
        for dropped in named.flat_map(|it| &it.dropped) {
            lost.retain(|field| field != dropped && !field.starts_with(&format!("{dropped}.")));
        }
        match lost.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "today's type loses {lost:?}; read or convert that, or call `dropping`"
            )
            .into()),
        }
    }
}

type Problem = Box<dyn std::error::Error>;

impl Example {
    /// Each file stands for one example, because those of an enum may differ only in a text.
    fn save(&self, unused: &mut BTreeSet<PathBuf>, may_save: bool) -> Result<(), Problem> {
        let (folder, value) = (&self.folders[0], self.value.as_ref().map_err(ToString::to_string)?);
        (self.reread)(self.version, Codec::Json, value.to_string().as_bytes())?;
        let own = unused
            .iter()
            .filter(|it| it.starts_with(folder) && version_of(it) == Some(self.version));
        let similar = own.filter_map(|file| Some((file, load(file).ok()?)));
        let similar = similar.filter(|(_, sample)| fields::shape(sample) == fields::shape(value));
        if let Some(file) = similar.min_by_key(|(_, sample)| sample != value).map(|it| it.0.clone())
        {
            unused.remove(&file);
            return Ok(());
        }
        if !may_save {
            return Err(
                "an example has no sample; run this test without `CI`, and commit the new file"
                    .into(),
            );
        }
        let mut names =
            (1..=u32::MAX).map(|number| folder.join(format!("v{}-{number}.json", self.version)));
        fs::create_dir_all(folder)?;
        let file = names.find(|file| !file.exists()).unwrap_or_default();
        if let Some(packed) = &self.packed {
            fs::write(file.with_extension(PACKED), packed)?;
        }
        Ok(fs::write(file, format!("{value:#}\n"))?)
    }
}

fn unconverted<T: Serialize + DeserializeOwned>() -> Reread {
    Box::new(|_, codec, data| to_json(&Codec::decode::<T>(Some(codec.content_type()), data)?))
}

fn to_json(value: &impl Serialize) -> Result<Value, CodecError> {
    Codec::decode(
        Some(JSON),
        &postrider_patterns::codec::keeping_plain(|| Codec::Json.encode(value))?,
    )
}

/// The codec also reads the byte order marks of editors.
fn load(file: &Path) -> Result<Value, Problem> {
    Ok(Codec::decode(Some(JSON), &fs::read(file)?)?)
}

fn version_of(file: &Path) -> Option<u32> {
    file.file_stem()?.to_str()?.strip_prefix('v')?.split('-').next()?.parse().ok()
}

fn files_below(folder: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut files = BTreeSet::new();
    if !folder.try_exists()? {
        return Ok(files);
    }
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_below(&path)?);
        } else if path.extension().is_some_and(|it| it.eq_ignore_ascii_case("json")) {
            files.insert(path);
        }
    }
    Ok(files)
}

impl fmt::Debug for Samples {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Samples").field("folder", &self.folder).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;

//! Malformed messages from files, for tests of decoders.
//!
//! A file contains one message as lines of hexadecimal bytes. `BYTES x N` repeats bytes, and `nested N` stands for a
//! value with N levels. `malformed REASON` is the expected reason, if any. Lines with `#` are comments.

use std::{env, fs, path::Path, thread, time::Duration};

use postrider_core::Env;

/// The duration of [`fuzz`] in seconds.
const FUZZ_SECONDS: &str = "POSTRIDER_FUZZ_SECONDS";

/// The seed of the first mutation of [`fuzz`], or `new` for a random one.
const FUZZ_SEED: &str = "POSTRIDER_FUZZ_SEED";

/// A message of a corpus.
#[derive(Debug, Clone)]
pub struct Sample {
    /// The file name without its extension.
    pub name: String,
    /// The encoded message.
    pub bytes: Vec<u8>,
    /// Why the message is malformed; `None` if it is not.
    pub malformed: Option<String>,
}

/// Reads the files of a folder. `nested` encodes a value with this number of levels.
///
/// # Panics
///
/// If the folder is empty or contains an invalid file.
pub fn samples(folder: impl AsRef<Path>, nested: impl Fn(usize) -> Vec<u8>) -> Vec<Sample> {
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let samples: Vec<_> = files.map(|path| sample(&path, &nested)).collect();
    assert!(!samples.is_empty());
    samples
}

fn sample(path: &Path, nested: impl Fn(usize) -> Vec<u8>) -> Sample {
    let name = path.file_stem().unwrap().to_string_lossy().into_owned();
    let mut sample = Sample { name, bytes: Vec::new(), malformed: None };
    for line in fs::read_to_string(path).unwrap().lines().filter(|line| !line.starts_with('#')) {
        if let Some(reason) = line.strip_prefix("malformed ") {
            sample.malformed = Some(reason.to_owned());
        } else if let Some(levels) = line.strip_prefix("nested ") {
            sample.bytes.extend(nested(levels.parse().unwrap()));
        } else {
            let (bytes, count) = line.split_once(" x ").unwrap_or((line, "1"));
            let bytes = bytes.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).unwrap());
            sample.bytes.extend(bytes.collect::<Vec<_>>().repeat(count.parse().unwrap()));
        }
    }
    sample
}

/// Prints the seed of a mutation if its check panics.
struct PrintSeed(u64);

impl Drop for PrintSeed {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("to begin with this mutation, set {FUZZ_SEED}={}", self.0);
        }
    }
}

/// Calls `check` with random mutations of the samples, for one second or for `POSTRIDER_FUZZ_SECONDS`.
///
/// Each run begins with the same mutations, unless `POSTRIDER_FUZZ_SEED` is another seed or `new`.
/// The second argument of `check` returns a random number below a limit.
///
/// # Panics
///
/// If `check` panics, or if a variable is invalid.
pub fn fuzz(samples: &[Sample], check: impl Fn(&[u8], &dyn Fn(usize) -> usize)) {
    let seconds = env::var(FUZZ_SECONDS).map_or(1, |seconds| seconds.parse().unwrap());
    let system = Env::system();
    let end = system.now() + Duration::from_secs(seconds);
    let first: u64 = match env::var(FUZZ_SEED) {
        Ok(text) if text == "new" => system.random() / 2,
        Ok(text) => {
            text.parse().unwrap_or_else(|_| panic!("{FUZZ_SEED} must be a number or 'new'"))
        }
        Err(_) => 1,
    };
    for seed in (first..).take_while(|seed| *seed == first || system.now() < end) {
        let _seed = PrintSeed(seed);
        let random = Env::simulated(seed);
        let below = |limit: usize| usize::try_from(random.random() % limit.max(1) as u64).unwrap();
        let mut message = samples[below(samples.len())].bytes.clone();
        for _ in 0..=below(4) {
            let start = below(message.len() + 1);
            let end = start + below(16.min(message.len() - start + 1));
            let replacement = match below(3) {
                0 => vec![0xff; below(5)],
                1 => (0..below(12)).map(|_| random.random().to_be_bytes()[0]).collect(),
                _ => {
                    let other = &samples[below(samples.len())].bytes;
                    let start = below(other.len());
                    other[start..(start + below(200)).min(other.len())].to_vec()
                }
            };
            message.splice(start..end, replacement);
        }
        check(&message, &below);
    }
}

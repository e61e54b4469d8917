use std::{
    io::{self, BufRead, BufReader},
    process::{Child, Command, Stdio},
    thread,
};

/// Kills its process on drop.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    /// Also returns the last word of the first line of the output that has this text.
    pub(crate) fn start(mut command: Command, text: &str) -> (Self, String) {
        let mut process = Self::spawn(command.stdout(Stdio::piped()));
        let mut output = BufReader::new(process.0.stdout.take().expect("a pipe"));
        let line = (&mut output).lines().map_while(Result::ok).find(|line| line.contains(text));
        let line = line.unwrap_or_else(|| panic!("{command:?} did not print {text:?}"));
        thread::spawn(move || io::copy(&mut output, &mut io::sink()));
        (process, line.split_whitespace().last().expect("a word").to_owned())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

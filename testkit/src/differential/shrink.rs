use super::program::Program;

/// Removes many steps at a time, then single ones. Returns the shortest program that still fails, and its failure.
pub(super) async fn shrink(
    mut program: Program,
    mut failure: String,
    mut max_runs: usize,
    mut fails: impl AsyncFnMut(&Program) -> Option<String>,
) -> (Program, String) {
    let mut chunk = (program.steps.len() / 2).max(1);
    loop {
        let mut shorter = false;
        // Steps after the failure are the first to remove.
        let mut end = program.steps.len();
        while end > 0 {
            if max_runs == 0 {
                return (program, failure);
            }
            max_runs -= 1;
            let start = end.saturating_sub(chunk);
            let mut candidate = program.clone();
            candidate.steps.drain(start..end);
            if let Some(text) = fails(&candidate).await {
                (program, failure) = (candidate, text);
                shorter = true;
            }
            end = start.min(program.steps.len());
        }
        if chunk > 1 {
            chunk /= 2;
        } else if !shorter {
            return (program, failure);
        }
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::{Capabilities, Topology};

    use super::{
        super::{generate, program::Step, run::Protocol},
        *,
    };

    #[tokio::test]
    async fn removes_steps_that_do_not_affect_the_failure() {
        let all = Capabilities::minimal();
        let program =
            generate::program(7, generate::Features::shared(&all, &all, Some(Protocol::Amqp091)));
        let matters = |step: &Step| matches!(step, Step::Declare { topology, .. } if *topology != Topology::new());
        assert!(program.steps.len() > 2);
        let (short, failure) = shrink(program, String::new(), 1_000, async |program: &Program| {
            let count = program.steps.iter().filter(|step| matters(step)).count();
            (count >= 2).then(|| format!("{count} declare"))
        })
        .await;
        assert_eq!((short.steps.len(), &*failure), (2, "2 declare"));
    }
}

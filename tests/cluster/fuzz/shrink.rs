//! Reduces a failing script by delta debugging.

use std::collections::BTreeSet;

use crate::script::{Race, Script, Step};

/// Returns a part of `script` for which `fails` still holds, after at most `replays` calls of it.
pub fn shrink(script: Script, replays: usize, fails: impl FnMut(&Script) -> bool) -> Script {
    let mut shrinker = Shrinker { script, replays, fails };
    // Every round but the last uses up a replay.
    loop {
        let before = shrinker.script.clone();
        shrinker.remove_groups();
        shrinker.remove_chunks(|script| &mut script.steps);
        for step in (0..shrinker.script.steps.len()).rev() {
            shrinker.simplify_race(step);
            for list in 0..shrinker.script.steps[step].lists().len() {
                shrinker.remove_chunks(|script| script.steps[step].lists().swap_remove(list));
            }
        }
        shrinker.simplify_setup();
        if shrinker.script == before {
            return before;
        }
    }
}

struct Shrinker<F> {
    script: Script,
    replays: usize,
    fails: F,
}

impl<F: FnMut(&Script) -> bool> Shrinker<F> {
    /// Keeps an edit if the script still fails.
    fn attempt(&mut self, edit: impl FnOnce(&mut Script)) {
        let mut candidate = self.script.clone();
        edit(&mut candidate);
        if self.replays > 0 && candidate != self.script {
            self.replays -= 1;
            if (self.fails)(&candidate) {
                self.script = candidate;
            }
        }
    }

    /// Most failures need one database and no slow step such as a restart, so this makes later replays cheap.
    fn remove_groups(&mut self) {
        self.attempt(|script| {
            let last = script.steps.pop();
            script.steps.retain(|step| step.request().is_some() || matches!(step, Step::Upload { .. }));
            script.steps.extend(last);
        });
        let group = |step: &Step| match step.request() {
            Some(request) => format!("{} {:?}", request.db, request.expect),
            None => step.kind().to_owned(),
        };
        for removed in self.script.steps.iter().map(group).collect::<BTreeSet<_>>() {
            self.attempt(|script| script.steps.retain(|step| group(step) != removed));
        }
    }

    /// Tries to remove a whole list, its halves, its quarters and so on. Later elements go first, because they depend
    /// on earlier ones.
    fn remove_chunks<T>(&mut self, list: impl Fn(&mut Script) -> &mut Vec<T>) {
        let mut size = list(&mut self.script).len().next_power_of_two();
        while size > 0 {
            for start in (0..list(&mut self.script).len()).step_by(size).rev() {
                self.attempt(|script| {
                    let list = list(script);
                    list.drain(start..list.len().min(start + size));
                });
            }
            size /= 2;
        }
    }

    fn simplify_race(&mut self, step: usize) {
        fn race(step: &mut Step) -> &mut Race {
            step.race_mut().expect("the step is a race")
        }
        if self.script.steps[step].race_mut().is_some() {
            self.attempt(|script| race(&mut script.steps[step]).rival = None);
            self.remove_chunks(|script| &mut race(&mut script.steps[step]).meanwhile);
            self.remove_chunks(|script| &mut race(&mut script.steps[step]).requests);
        }
    }

    fn simplify_setup(&mut self) {
        self.attempt(|script| script.setup = Default::default());
        self.attempt(|script| script.setup.disk_mib = None);
        self.attempt(|script| script.setup.continuous_backup = false);
        self.attempt(|script| script.setup.virtual_network = false);
        self.attempt(|script| script.setup.read_replica = false);
        self.attempt(|script| script.setup.accounts = false);
        self.attempt(|script| script.setup.sink = false);
        for flag in self.script.setup.settings.clone().keys() {
            self.attempt(|script| drop(script.setup.settings.remove(flag)));
        }
    }
}

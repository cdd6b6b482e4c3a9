//! `DATA/vacancies` lists the voters that `d3bd recover` has given up, one ID and peer address per line. Until as many have
//! joined, the cluster has less fault tolerance than it was configured with.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use d3b::api::Vacancy;
use d3b::lock;

use crate::storage::markers;

pub(crate) struct Vacancies {
    data_dir: PathBuf,
    list: Mutex<Vec<Vacancy>>,
}

impl Vacancies {
    pub(crate) fn open(data_dir: &Path) -> io::Result<Vacancies> {
        let parse = |line: &str| {
            let (id, peer) = line.split_once(' ')?;
            Some(Vacancy { id: id.parse().ok()?, peer: peer.to_owned() })
        };
        let list = markers::VACANCIES.read(data_dir)?.unwrap_or_default().lines().filter_map(parse).collect();
        Ok(Vacancies { data_dir: data_dir.to_owned(), list: Mutex::new(list) })
    }

    pub(crate) fn list(&self) -> Vec<Vacancy> {
        lock(&self.list).clone()
    }

    /// Durably replaces the list.
    pub(crate) fn set(&self, vacancies: Vec<Vacancy>) -> io::Result<()> {
        let mut list = lock(&self.list);
        let lines: Vec<String> = vacancies.iter().map(|Vacancy { id, peer }| format!("{id} {peer}")).collect();
        if lines.is_empty() {
            markers::VACANCIES.remove(&self.data_dir)?;
        } else {
            markers::VACANCIES.write(&self.data_dir, &lines.join("\n"))?;
        }
        *list = vacancies;
        Ok(())
    }

    /// Gives up one voter permanently. Does nothing if it is not listed.
    pub(crate) fn remove(&self, id: u32) -> io::Result<()> {
        let (removed, others): (Vec<_>, _) = self.list().into_iter().partition(|vacancy| vacancy.id == id);
        if removed.is_empty() { Ok(()) } else { self.set(others) }
    }

    /// Forgets the list once the cluster has enough voters, at whichever addresses.
    pub(crate) fn fill(&self, voters: usize) {
        if (1..voters).contains(&self.list().len())
            && let Err(error) = self.set(Vec::new())
        {
            tracing::warn!(%error, recurring = true, "cannot delete the list of vacancies");
        }
    }
}

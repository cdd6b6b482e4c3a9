//! Hashes and checks passwords, and slows down clients that guess them.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use argon2::password_hash::{self, PasswordHasher as _, PasswordVerifier as _, SaltString};
use argon2::{Argon2, Params};
use d3b::access::{Accounts, PasswordHash, Proof};
use d3b::shares::network;
use d3b::{AccountName, ApiError, Client, Code, Digest, Identity};
use d3b_replica::{Shares, blocking};

/// The fewest characters of a new password.
const LENGTH_MIN: usize = 8;
/// The most bytes of a password.
const LENGTH_MAX: usize = 1_024;
/// How many passwords are checked at a time. Each check takes a processor for some 20 ms, and 19 MiB of memory.
const CHECKS_MAX: u64 = 2;
/// How long a request waits until its password is checked.
const PATIENCE: Duration = Duration::from_secs(5);
/// How many right passwords are remembered. When there are more, all are forgotten.
const KNOWN_MAX: usize = 4_096;
/// How many wrong passwords an address may send at once.
const ATTEMPTS_MAX: u32 = 10;
/// The time in which one wrong password is forgotten, so that the address may send another one.
const ATTEMPT: Duration = Duration::from_secs(60);
/// How many addresses are remembered.
const ADDRESSES_MAX: usize = 10_000;

pub(crate) struct Passwords {
    /// Digests of passwords that were right, with their hashes. Clients send their password with every request.
    known: Mutex<HashSet<Digest>>,
    places: Shares,
    /// When all wrong passwords of an address are forgotten.
    attempts: Mutex<HashMap<IpAddr, Instant>>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords {
            known: Mutex::default(),
            places: Shares::new("places for checks of passwords", CHECKS_MAX),
            attempts: Mutex::default(),
        }
    }
}

impl Passwords {
    /// Checks the password of an account.
    ///
    /// # Errors
    /// `unauthorized` if the account or its password is wrong, `overloaded` for clients that guess.
    pub(crate) async fn check(
        &self,
        accounts: &Accounts,
        name: &AccountName,
        password: &str,
        address: Option<IpAddr>,
    ) -> Result<Proof, ApiError> {
        let hash = accounts.by_name.get(name).map(|account| account.password.clone());
        let proven = Proof::Password(hash.as_ref().map_or(0, PasswordHash::id));
        let proof = hash.as_ref().map(|hash| Digest::of(format!("{}\0{password}", hash.0).as_bytes()));
        if proof.is_some_and(|proof| lock(&self.known).contains(&proof)) {
            return Ok(proven);
        }
        let network = address.map_or(Ipv4Addr::UNSPECIFIED.into(), network);
        let client = Client::of(&Identity::Anyone, address);
        let _place = self.places.wait(&client, 1, Instant::now() + PATIENCE).await?;
        // It counts as wrong until it is checked, so that a client cannot guess faster with many requests at once.
        count_wrong(&mut lock(&self.attempts), network, Instant::now())?;
        let password = password.to_owned();
        let is_right = blocking(move || is_right(hash.as_ref(), &password)).await?;
        let Some(proof) = proof.filter(|_| is_right) else {
            return Err(ApiError::new(Code::Unauthorized, "the account or its password is wrong"));
        };
        // The wrong ones still count: they may have been guesses for another account.
        if let Some(forgotten) = lock(&self.attempts).get_mut(&network) {
            *forgotten -= ATTEMPT;
        }
        let mut known = lock(&self.known);
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(proof);
        Ok(proven)
    }

    /// Hashes a new password for a client.
    ///
    /// # Errors
    /// It is too short or too long, or the system has no random bytes.
    pub(crate) async fn hash(&self, client: &Client, password: String) -> Result<PasswordHash, ApiError> {
        if password.chars().count() < LENGTH_MIN || password.len() > LENGTH_MAX {
            let detail = format!("a password has at least {LENGTH_MIN} characters, and at most {LENGTH_MAX} bytes");
            return Err(ApiError::new(Code::BadRequest, detail));
        }
        let _place = self.places.wait(client, 1, Instant::now() + PATIENCE).await?;
        let internal = |error: String| ApiError::new(Code::Internal, error);
        let mut salt = [0; 16];
        getrandom::fill(&mut salt).map_err(|error| internal(error.to_string()))?;
        blocking(move || hash(&password, &salt)).await?.map_err(|error| internal(error.to_string()))
    }
}

fn hash(password: &str, salt: &[u8]) -> password_hash::Result<PasswordHash> {
    let salt = SaltString::encode_b64(salt)?;
    Ok(PasswordHash(Argon2::default().hash_password(password.as_bytes(), &salt)?.to_string()))
}

/// Whether a password is right. The check takes as long if there is no such account, so that a client cannot learn the names.
fn is_right(hash: Option<&PasswordHash>, password: &str) -> bool {
    let Some(hash) = hash else {
        let _ =
            Argon2::default().hash_password_into(password.as_bytes(), &[0; 16], &mut [0; Params::DEFAULT_OUTPUT_LEN]);
        return false;
    };
    let hash = password_hash::PasswordHash::new(&hash.0);
    hash.is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok())
}

/// Counts a wrong password, or refuses to check it because there were too many.
fn count_wrong(attempts: &mut HashMap<IpAddr, Instant>, network: IpAddr, now: Instant) -> Result<(), ApiError> {
    if attempts.len() >= ADDRESSES_MAX && !attempts.contains_key(&network) {
        attempts.retain(|_, forgotten| *forgotten > now);
        if attempts.len() >= ADDRESSES_MAX {
            attempts.clear();
        }
    }
    let forgotten = attempts.entry(network).or_insert(now);
    let next = (*forgotten).max(now) + ATTEMPT;
    let early = next.duration_since(now).saturating_sub(ATTEMPT * ATTEMPTS_MAX);
    if !early.is_zero() {
        let mut problem = ApiError::new(Code::Overloaded, "too many wrong passwords came from this address");
        problem.retry_after = Some(u32::try_from(early.as_secs()).unwrap_or(u32::MAX).saturating_add(1));
        return Err(problem.with_hint("wait, or use a token"));
    }
    *forgotten = next;
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_fits_its_hash_only() {
        let hash = hash("correct horse", &[7; 16]).unwrap();
        assert!(hash.0.starts_with("$argon2id$") && is_right(Some(&hash), "correct horse"));
        assert!(!is_right(Some(&hash), "correct horsf") && !is_right(None, "correct horse"));
    }

    #[test]
    fn guessing_is_slow() {
        let mut attempts = HashMap::new();
        let start = Instant::now();
        let address: IpAddr = [10, 0, 0, 1].into();
        let mut guess = |address: IpAddr, seconds: u64| {
            let counted = count_wrong(&mut attempts, address, start + Duration::from_secs(seconds));
            counted.map_err(|problem| problem.retry_after)
        };
        for _ in 0..ATTEMPTS_MAX {
            assert_eq!(guess(address, 0), Ok(()));
        }
        assert_eq!(guess(address, 0), Err(Some(61)));
        assert_eq!(guess([10, 0, 0, 2].into(), 0), Ok(()), "others are not slowed down");
        assert_eq!(guess(address, 59), Err(Some(2)));
        assert_eq!(guess(address, 60), Ok(()));
        assert_eq!(guess(address, 60), Err(Some(61)));
        for _ in 0..ATTEMPTS_MAX {
            assert_eq!(guess(address, 3_600), Ok(()));
        }
        assert_eq!(guess(address, 3_600), Err(Some(61)));
    }

    #[tokio::test]
    async fn a_right_password_does_not_hide_wrong_ones() {
        let passwords = Passwords::default();
        let mut accounts = Accounts::default();
        let name = |name: &str| AccountName::new(name).unwrap();
        for account in ["ann", "eve"] {
            let password = hash("correct horse", &[7; 16]).unwrap();
            let account_of =
                d3b::access::Account { password, rights: d3b::Rights::ADMIN, created_ms: 0, slot: d3b::Slot::ZERO };
            accounts.by_name.insert(name(account), account_of);
        }
        let address = Some([10, 0, 0, 1].into());
        let mut refused = 0;
        for guess in 0..ATTEMPTS_MAX + 1 {
            let answer = passwords.check(&accounts, &name("ann"), &format!("guess {guess}"), address).await;
            refused += u32::from(answer.unwrap_err().code == Code::Overloaded);
            // She has changed her own password, so it must be checked again.
            lock(&passwords.known).clear();
            let own = passwords.check(&accounts, &name("eve"), "correct horse", address).await;
            assert_eq!(own.is_ok(), guess + 1 < ATTEMPTS_MAX);
        }
        assert_eq!(refused, 1);
    }
}

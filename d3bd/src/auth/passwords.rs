//! Password hashing and verification with [Argon2id](https://www.rfc-editor.org/rfc/rfc9106), and rate limiting of
//! failed attempts.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use argon2::password_hash::{self, PasswordHasher as _, PasswordVerifier as _};
use argon2::{Argon2, Params};
use d3b::access::{Accounts, PasswordHash, Proof};
use d3b::fair_share::network;
use d3b::{AccountName, ApiError, Client, Code, Digest, Identity, Reason, lock};
use d3b_replica::{PermitPool, blocking};

use crate::{Result, bad_request};

/// Minimum password length, in characters.
const LENGTH_MIN: usize = 8;
/// Maximum password length, in bytes.
const LENGTH_MAX: usize = 1_024;
/// Maximum number of concurrent hash computations. Each takes about 20 ms of CPU time and 19 MiB of memory.
const CHECKS_MAX: u64 = 2;
/// How long a request may wait for earlier attempts from its address, and for a hashing permit.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Capacity of a cache of attempts. It is cleared when it is full.
const CACHE_MAX: usize = 4_096;
/// Burst limit for failed attempts from one address.
const ATTEMPTS_MAX: u32 = 10;
/// An address regains one attempt per interval.
const REFILL_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of addresses tracked by the rate limiter.
const ADDRESSES_MAX: usize = 10_000;
const LIMIT_HINT: &str = "retry later, or use a token";

pub(crate) struct Passwords {
    /// Successful attempts. Cached because clients send their password with every request.
    verified: AttemptCache,
    /// Failed attempts. Repeating one does not count again: the client may be retrying a new password that this replica
    /// has not learned of yet.
    refused: AttemptCache,
    permits: PermitPool,
    /// An attempt holds its address's lock throughout, so that concurrent guesses cannot bypass the limit.
    limits: Mutex<HashMap<IpAddr, Arc<tokio::sync::Mutex<RateLimit>>>>,
}

/// Digests of an account name, its stored hash and a password.
#[derive(Default)]
struct AttemptCache(Mutex<HashSet<Digest>>);

impl AttemptCache {
    fn contains(&self, attempt: &Digest) -> bool {
        lock(&self.0).contains(attempt)
    }

    fn insert(&self, attempt: Digest) {
        let mut attempts = lock(&self.0);
        if attempts.len() >= CACHE_MAX {
            attempts.clear();
        }
        attempts.insert(attempt);
    }
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords {
            verified: AttemptCache::default(),
            refused: AttemptCache::default(),
            permits: PermitPool::new("password check permits", CHECKS_MAX),
            limits: Mutex::default(),
        }
    }
}

impl Passwords {
    /// Verifies an account's password.
    ///
    /// # Errors
    ///
    /// Returns `unauthorized` for a wrong account name or password, and `overloaded` if the client is rate limited.
    pub(crate) async fn check(
        &self,
        accounts: &Accounts,
        name: &AccountName,
        password: &str,
        address: Option<IpAddr>,
    ) -> Result<Proof> {
        let hash = accounts.by_name.get(name).map(|account| account.password.clone());
        let proven = Proof::Password(hash.as_ref().map_or(0, PasswordHash::id));
        let stored = hash.as_ref().map_or("", |hash| &hash.0);
        let attempt = Digest::of(format!("{name}\0{stored}\0{password}").as_bytes());
        let refusal =
            || ApiError::new(Code::Unauthorized, "wrong account name or password").with_reason(Reason::WrongPassword);

        let now = Instant::now();
        let deadline = now + WAIT_MAX;
        let limit = self.limit_of(address, now);
        let mut limit = tokio::time::timeout_at(deadline.into(), limit.lock()).await.map_err(|_| {
            ApiError::new(Code::Overloaded, "too many concurrent login attempts from this address")
                .with_hint(LIMIT_HINT)
        })?;
        // Before the caches, which would otherwise confirm any number of guesses.
        limit.check(Instant::now())?;
        if self.verified.contains(&attempt) {
            return Ok(proven);
        }
        if self.refused.contains(&attempt) {
            return Err(refusal());
        }
        // Up front, because failing to get a permit also reveals a cache miss.
        limit.count_failure(Instant::now());
        let _permit = self.permits.wait(&Client::of(&Identity::Anyone, address), 1, deadline).await?;
        let password = password.to_owned();
        if !blocking(move || is_correct(hash.as_ref(), &password)).await? {
            self.refused.insert(attempt);
            return Err(refusal());
        }
        // Refund only this attempt. Earlier failures may have been guesses for another account.
        limit.expiry -= REFILL_INTERVAL;
        self.verified.insert(attempt);
        Ok(proven)
    }

    fn limit_of(&self, address: Option<IpAddr>, now: Instant) -> Arc<tokio::sync::Mutex<RateLimit>> {
        let network = address.map_or(Ipv4Addr::UNSPECIFIED.into(), network);
        let mut limits = lock(&self.limits);
        if limits.len() >= ADDRESSES_MAX && !limits.contains_key(&network) {
            // A limit that is shared is in use.
            limits.retain(|_, limit| Arc::get_mut(limit).is_none_or(|limit| limit.get_mut().expiry > now));
            if limits.len() >= ADDRESSES_MAX {
                limits.clear();
            }
        }
        Arc::clone(limits.entry(network).or_insert_with(|| Arc::new(RateLimit { expiry: now }.into())))
    }

    /// Hashes a new password.
    ///
    /// # Errors
    ///
    /// Fails if the password is too short or too long.
    pub(crate) async fn hash(&self, client: &Client, password: String) -> Result<PasswordHash> {
        check_length(&password)?;
        let _permit = self.permits.wait(client, 1, Instant::now() + WAIT_MAX).await?;
        let salt: [u8; 16] = d3b::random_bytes();
        blocking(move || hash(&password, &salt))
            .await?
            .map_err(|error| ApiError::new(Code::Internal, error.to_string()))
    }
}

pub(super) fn check_length(password: &str) -> Result<()> {
    if password.chars().count() < LENGTH_MIN || password.len() > LENGTH_MAX {
        let detail = format!("password must be at least {LENGTH_MIN} characters and at most {LENGTH_MAX} bytes long");
        return Err(bad_request(detail));
    }
    Ok(())
}

fn hash(password: &str, salt: &[u8]) -> password_hash::Result<PasswordHash> {
    Ok(PasswordHash(Argon2::default().hash_password_with_salt(password.as_bytes(), salt)?.to_string()))
}

/// Verifies a password. Takes the same time for an unknown account, so that timing does not reveal account names.
fn is_correct(hash: Option<&PasswordHash>, password: &str) -> bool {
    let Some(hash) = hash else {
        let _ =
            Argon2::default().hash_password_into(password.as_bytes(), &[0; 16], &mut [0; Params::DEFAULT_OUTPUT_LEN]);
        return false;
    };
    let hash = argon2::PasswordHash::new(&hash.0);
    hash.is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok())
}

/// The failed attempts of one address.
struct RateLimit {
    /// The time at which all of them will have expired.
    expiry: Instant,
}

impl RateLimit {
    /// Returns `overloaded` if no attempt is left.
    fn check(&self, now: Instant) -> Result<()> {
        let early = self.expiry.saturating_duration_since(now).saturating_sub(REFILL_INTERVAL * (ATTEMPTS_MAX - 1));
        if early.is_zero() {
            return Ok(());
        }
        let mut error = ApiError::new(Code::Overloaded, "too many failed login attempts from this address");
        error.retry_after = Some(u32::try_from(early.as_secs()).unwrap_or(u32::MAX).saturating_add(1));
        Err(error.with_hint(LIMIT_HINT))
    }

    fn count_failure(&mut self, now: Instant) {
        self.expiry = self.expiry.max(now) + REFILL_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifies_only_the_correct_password() {
        let hash = hash("correct horse", &[7; 16]).unwrap();
        assert!(hash.0.starts_with("$argon2id$") && is_correct(Some(&hash), "correct horse"));
        assert!(!is_correct(Some(&hash), "correct horsf") && !is_correct(None, "correct horse"));
    }

    #[test]
    fn rate_limits_failed_attempts() {
        let passwords = Passwords::default();
        let start = Instant::now();
        let address: IpAddr = [10, 0, 0, 1].into();
        let guess = |address: IpAddr, seconds: u64| {
            let now = start + Duration::from_secs(seconds);
            let limit = passwords.limit_of(Some(address), now);
            let mut limit = limit.blocking_lock();
            let counted = limit.check(now).map(|()| limit.count_failure(now));
            counted.map_err(|error| error.retry_after)
        };
        for _ in 0..ATTEMPTS_MAX {
            assert_eq!(guess(address, 0), Ok(()));
        }
        assert_eq!(guess(address, 0), Err(Some(61)));
        assert_eq!(guess([10, 0, 0, 2].into(), 0), Ok(()), "other addresses are not limited");
        assert_eq!(guess(address, 59), Err(Some(2)));
        assert_eq!(guess(address, 60), Ok(()));
        assert_eq!(guess(address, 60), Err(Some(61)));
        for _ in 0..ATTEMPTS_MAX {
            assert_eq!(guess(address, 3_600), Ok(()));
        }
        assert_eq!(guess(address, 3_600), Err(Some(61)));
    }

    fn name(name: &str) -> AccountName {
        AccountName::new(name).unwrap()
    }

    fn accounts_with(password: &str) -> Accounts {
        let mut accounts = Accounts::default();
        for account in ["ann", "eve"] {
            let password = hash(password, &[7; 16]).unwrap();
            let account_of =
                d3b::access::Account { password, rights: d3b::Rights::ADMIN, created_ms: 0, slot: d3b::Slot::ZERO };
            accounts.by_name.insert_mut(name(account), account_of);
        }
        accounts
    }

    #[tokio::test]
    async fn repeated_attempt_counts_once() {
        let passwords = Passwords::default();
        let address = Some([10, 0, 0, 1].into());
        for stale in [Accounts::default(), accounts_with("old password")] {
            for _ in 0..=ATTEMPTS_MAX {
                let result = passwords.check(&stale, &name("ann"), "new password", address).await;
                assert_eq!(result.unwrap_err().code, Code::Unauthorized);
            }
        }
        passwords.check(&accounts_with("new password"), &name("ann"), "new password", address).await.unwrap();
    }

    #[tokio::test]
    async fn limit_covers_cached_and_concurrent_attempts() {
        let passwords = Passwords::default();
        let accounts = accounts_with("correct horse");
        let ann = name("ann");
        let check = async |password: &str, host| {
            let result = passwords.check(&accounts, &ann, password, Some([10, 0, 0, host].into())).await;
            result.err().map(|error| error.code)
        };
        assert_eq!(check("correct horse", 1).await, None);
        let guesses = (0..ATTEMPTS_MAX).map(|guess| format!("guess {guess}"));
        let guesses = Vec::from_iter(guesses.chain(["correct horse", "guess 0", "another guess"].map(str::to_owned)));
        let results = futures_util::future::join_all(guesses.iter().map(|guess| check(guess, 1))).await;
        let (counted, limited) = results.split_at(ATTEMPTS_MAX as usize);
        assert_eq!(counted, [Some(Code::Unauthorized); ATTEMPTS_MAX as usize]);
        assert_eq!(limited, [Some(Code::Overloaded); 3]);
        assert_eq!(check("correct horse", 2).await, None);
    }

    #[tokio::test]
    async fn success_does_not_reset_failed_attempts() {
        let passwords = Passwords::default();
        let accounts = accounts_with("correct horse");
        let address = Some([10, 0, 0, 1].into());
        let mut limited = 0;
        for guess in 0..ATTEMPTS_MAX + 1 {
            let result = passwords.check(&accounts, &name("ann"), &format!("guess {guess}"), address).await;
            limited += u32::from(result.unwrap_err().code == Code::Overloaded);
            // Simulate a password change, which forces a new check.
            lock(&passwords.verified.0).clear();
            let own = passwords.check(&accounts, &name("eve"), "correct horse", address).await;
            assert_eq!(own.is_ok(), guess + 1 < ATTEMPTS_MAX);
        }
        assert_eq!(limited, 1);
    }
}

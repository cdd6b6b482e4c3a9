//! Password hashing and verification with [Argon2id](https://www.rfc-editor.org/rfc/rfc9106), and rate limiting of
//! failed attempts.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use argon2::password_hash::{self, PasswordHasher as _, PasswordVerifier as _, SaltString};
use argon2::{Argon2, Params};
use d3b::access::{Accounts, PasswordHash, Proof};
use d3b::fair_share::network;
use d3b::{AccountName, ApiError, Client, Code, Digest, Identity, Reason, lock};
use d3b_replica::{PermitPool, blocking};

use crate::Result;

/// Minimum password length, in characters.
const LENGTH_MIN: usize = 8;
/// Maximum password length, in bytes.
const LENGTH_MAX: usize = 1_024;
/// Maximum number of concurrent hash computations. Each takes about 20 ms of CPU time and 19 MiB of memory.
const CHECKS_MAX: u64 = 2;
/// How long a request may wait for a hashing permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of a cache of attempts. It is cleared when it is full.
const CACHE_MAX: usize = 4_096;
/// Burst limit for failed attempts from one address.
const ATTEMPTS_MAX: u32 = 10;
/// An address regains one attempt per interval.
const REFILL_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of addresses tracked by the rate limiter.
const ADDRESSES_MAX: usize = 10_000;

pub(crate) struct Passwords {
    /// Successful attempts. Cached because clients send their password with every request.
    verified: AttemptCache,
    /// Failed attempts. Repeating one does not count again: the client may be retrying a new password that this replica
    /// has not learned of yet.
    refused: AttemptCache,
    permits: PermitPool,
    /// For each address, the time at which its failed attempts will have expired.
    attempts: Mutex<HashMap<IpAddr, Instant>>,
}

/// Digests of an address, an account, its stored hash and a password. A hit is not counted as an attempt, so addresses
/// share none.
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
            attempts: Mutex::default(),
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
        let network = address.map_or(Ipv4Addr::UNSPECIFIED.into(), network);
        let stored = hash.as_ref().map_or("", |hash| &hash.0);
        let attempt = Digest::of(format!("{network}\0{name}\0{stored}\0{password}").as_bytes());
        // Before the caches, which would otherwise confirm any number of guesses.
        check_limit(&lock(&self.attempts), network, Instant::now())?;
        if self.verified.contains(&attempt) {
            return Ok(proven);
        }
        let client = Client::of(&Identity::Anyone, address);
        let _permit = self.permits.wait(&client, 1, Instant::now() + PERMIT_TIMEOUT).await?;
        let refusal =
            || ApiError::new(Code::Unauthorized, "wrong account name or password").with_reason(Reason::WrongPassword);
        if self.refused.contains(&attempt) {
            return Err(refusal());
        }
        // Count the attempt as failed up front, so that concurrent requests cannot bypass the limit.
        record_failure(&mut lock(&self.attempts), network, Instant::now())?;
        let password = password.to_owned();
        if !blocking(move || is_correct(hash.as_ref(), &password)).await? {
            self.refused.insert(attempt);
            return Err(refusal());
        }
        // Refund only this attempt. Earlier failures may have been guesses for another account.
        if let Some(expiry) = lock(&self.attempts).get_mut(&network) {
            *expiry -= REFILL_INTERVAL;
        }
        self.verified.insert(attempt);
        Ok(proven)
    }

    /// Hashes a new password.
    ///
    /// # Errors
    ///
    /// Fails if the password is too short or too long.
    pub(crate) async fn hash(&self, client: &Client, password: String) -> Result<PasswordHash> {
        check_length(&password)?;
        let _permit = self.permits.wait(client, 1, Instant::now() + PERMIT_TIMEOUT).await?;
        let salt: [u8; 16] = d3b::random_bytes();
        blocking(move || hash(&password, &salt))
            .await?
            .map_err(|error| ApiError::new(Code::Internal, error.to_string()))
    }
}

pub(super) fn check_length(password: &str) -> Result<()> {
    if password.chars().count() < LENGTH_MIN || password.len() > LENGTH_MAX {
        let detail = format!("password must be at least {LENGTH_MIN} characters and at most {LENGTH_MAX} bytes long");
        return Err(ApiError::new(Code::BadRequest, detail));
    }
    Ok(())
}

fn hash(password: &str, salt: &[u8]) -> password_hash::Result<PasswordHash> {
    let salt = SaltString::encode_b64(salt)?;
    Ok(PasswordHash(Argon2::default().hash_password(password.as_bytes(), &salt)?.to_string()))
}

/// Verifies a password. Takes the same time for an unknown account, so that timing does not reveal account names.
fn is_correct(hash: Option<&PasswordHash>, password: &str) -> bool {
    let Some(hash) = hash else {
        let _ =
            Argon2::default().hash_password_into(password.as_bytes(), &[0; 16], &mut [0; Params::DEFAULT_OUTPUT_LEN]);
        return false;
    };
    let hash = password_hash::PasswordHash::new(&hash.0);
    hash.is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok())
}

/// Records a failed attempt, or returns `overloaded` if the address has exceeded its limit.
fn record_failure(attempts: &mut HashMap<IpAddr, Instant>, network: IpAddr, now: Instant) -> Result<()> {
    if attempts.len() >= ADDRESSES_MAX && !attempts.contains_key(&network) {
        attempts.retain(|_, expiry| *expiry > now);
        if attempts.len() >= ADDRESSES_MAX {
            attempts.clear();
        }
    }
    let expiry = check_limit(attempts, network, now)?;
    attempts.insert(network, expiry);
    Ok(())
}

/// Returns the expiry after one more failed attempt, or `overloaded` if the address has no attempt left.
fn check_limit(attempts: &HashMap<IpAddr, Instant>, network: IpAddr, now: Instant) -> Result<Instant> {
    let next = attempts.get(&network).map_or(now, |expiry| now.max(*expiry)) + REFILL_INTERVAL;
    let early = next.duration_since(now).saturating_sub(REFILL_INTERVAL * ATTEMPTS_MAX);
    if !early.is_zero() {
        let mut error = ApiError::new(Code::Overloaded, "too many failed login attempts from this address");
        error.retry_after = Some(u32::try_from(early.as_secs()).unwrap_or(u32::MAX).saturating_add(1));
        return Err(error.with_hint("retry later, or use a token"));
    }
    Ok(next)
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
        let mut attempts = HashMap::new();
        let start = Instant::now();
        let address: IpAddr = [10, 0, 0, 1].into();
        let mut guess = |address: IpAddr, seconds: u64| {
            let counted = record_failure(&mut attempts, address, start + Duration::from_secs(seconds));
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
    async fn limit_covers_cached_attempts() {
        let passwords = Passwords::default();
        let accounts = accounts_with("correct horse");
        let ann = name("ann");
        let check = async |password: &str, host| {
            let result = passwords.check(&accounts, &ann, password, Some([10, 0, 0, host].into())).await;
            result.err().map(|error| error.code)
        };
        assert_eq!(check("correct horse", 1).await, None);
        for guess in 0..ATTEMPTS_MAX {
            assert_eq!(check(&format!("guess {guess}"), 1).await, Some(Code::Unauthorized));
        }
        for password in ["correct horse", "guess 0", "another guess"] {
            assert_eq!(check(password, 1).await, Some(Code::Overloaded));
        }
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

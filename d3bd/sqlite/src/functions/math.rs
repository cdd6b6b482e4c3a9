//! Portable implementations of the math functions that IEEE 754 does not define exactly, so that all CPUs compute the
//! same results.

use crate::context;

fn rounded(value: f64) -> f64 {
    if context::is_set(|context| context.rounds_up) && value.fract() != 0.0 { value.next_up() } else { value }
}

macro_rules! functions {
    ($($name:ident = $of:ident($($argument:ident),+);)+) => {
        $(
            #[unsafe(no_mangle)]
            extern "C" fn $name($($argument: f64),+) -> f64 {
                rounded(libm::$of($($argument),+))
            }
        )+
    };
}

functions! {
    d3b_acos = acos(x);
    d3b_acosh = acosh(x);
    d3b_asin = asin(x);
    d3b_asinh = asinh(x);
    d3b_atan = atan(x);
    d3b_atan2 = atan2(y, x);
    d3b_atanh = atanh(x);
    d3b_cos = cos(x);
    d3b_exp = exp(x);
    d3b_log = log(x);
    d3b_log10 = log10(x);
    d3b_log2 = log2(x);
    d3b_pow = pow(x, y);
    d3b_sin = sin(x);
    d3b_sinh = sinh(x);
    d3b_tan = tan(x);
    d3b_tanh = tanh(x);
}

#[unsafe(no_mangle)]
extern "C" fn d3b_cosh(x: f64) -> f64 {
    rounded(libm::cosh(x)) + f64::from(releases_ahead())
}

/// Test hook for upgrade tests, which have no second SQLite version. With debug assertions, an environment variable
/// simulates a later build of the same release, in which `cosh()` returns different values.
#[must_use]
pub fn releases_ahead() -> u32 {
    d3b::test_override("D3B_TEST_RELEASES_AHEAD").unwrap_or(0)
}

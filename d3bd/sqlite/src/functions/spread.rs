//! Variance and standard deviation, as aggregate and window functions.
//!
//! The sums have twice the precision of a float, so that little is lost when the variance is computed from them, or when
//! a large value leaves a window. All operations are exactly defined by IEEE 754.

use std::ffi::c_int;

use rusqlite::ffi;

use super::FunctionCall;
use crate::limits;

/// Approximate cost of adding one value, in steps.
const STEPS_PER_VALUE: u64 = 4;

/// A [double-double](https://en.wikipedia.org/wiki/Quadruple-precision_floating-point_format#Double-double_arithmetic)
/// number: the sum of a float and its rounding error.
#[derive(Clone, Copy)]
struct Wide {
    high: f64,
    low: f64,
}

impl Wide {
    fn of(value: f64) -> Wide {
        Wide { high: value, low: 0.0 }
    }

    /// The exact sum of two floats.
    fn sum(one: f64, other: f64) -> Wide {
        let high = one + other;
        let part = high - one;
        Wide { high, low: (one - (high - part)) + (other - part) }
    }

    fn plus(self, other: Wide) -> Wide {
        let Wide { high, low } = Wide::sum(self.high, other.high);
        Wide::sum(high, low + (self.low + other.low))
    }

    fn times(self, other: Wide) -> Wide {
        let high = self.high * other.high;
        Wide::sum(high, libm::fma(self.high, other.high, -high) + (self.high * other.low + self.low * other.high))
    }
}

/// The state of one aggregate. SQLite initializes it with zeros.
struct Sums {
    count: f64,
    /// The first value, which is subtracted from all values to keep the sums small.
    origin: f64,
    values: Wide,
    squares: Wide,
}

export! {
    d3b_spread_step = uncharged(|call| update(call, 1.0));
    d3b_spread_inverse = uncharged(|call| update(call, -1.0));
}

/// Adds a row if `sign` is 1, and removes it if `sign` is -1.
fn update(call: &FunctionCall<'_>, sign: f64) {
    limits::spend_steps(STEPS_PER_VALUE);
    if call.kind(0) == ffi::SQLITE_NULL {
        return;
    }
    // SAFETY: only the aggregate's step and inverse functions call this. SQLite's allocations are aligned for floats, and
    // it reports a failed one itself.
    let sums =
        unsafe { ffi::sqlite3_aggregate_context(call.context, size_of::<Sums>() as c_int).cast::<Sums>().as_mut() };
    let value = call.real(0);
    let Some(sums) = sums else { return };
    if sums.count == 0.0 {
        *sums = Sums { count: 0.0, origin: value, values: Wide::of(0.0), squares: Wide::of(0.0) };
    }
    let distance = Wide::sum(value, -sums.origin);
    let signed = distance.times(Wide::of(sign));
    sums.count += sign;
    sums.values = sums.values.plus(signed);
    sums.squares = sums.squares.plus(signed.times(distance));
}

/// Sets the result to a function of the variance, or leaves it NULL if there are too few values. `correction` is 1 for
/// a sample and 0 for a population.
///
/// # Safety
///
/// The context must come from SQLite's call of an aggregate's value or final function.
unsafe fn set_result(context: *mut ffi::sqlite3_context, correction: f64, function: fn(f64) -> f64) {
    // SAFETY: guaranteed by the caller. The state is null if no row was added.
    let sums = unsafe { ffi::sqlite3_aggregate_context(context, 0).cast::<Sums>().as_ref() };
    let Some(Sums { count, values, squares, .. }) = sums.filter(|sums| sums.count > correction) else { return };
    let scaled = squares.times(Wide::of(*count)).plus(values.times(*values).times(Wide::of(-1.0))).high;
    // Rounding can make it negative. After an overflow it is NaN, which SQLite turns into NULL.
    let variance = if scaled <= 0.0 { 0.0 } else { scaled / (count * (count - correction)) };
    // SAFETY: guaranteed by the caller.
    unsafe { ffi::sqlite3_result_double(context, function(variance)) }
}

macro_rules! export_aggregates {
    ($($name:ident = $correction:literal, $function:path;)+) => {
        $(
            /// # Safety
            ///
            /// Must only be called by SQLite.
            #[unsafe(no_mangle)]
            unsafe extern "C" fn $name(context: *mut ffi::sqlite3_context) {
                // SAFETY: guaranteed by the caller.
                unsafe { set_result(context, $correction, $function) }
            }
        )+
    };
}

export_aggregates! {
    d3b_var_samp = 1.0, std::convert::identity;
    d3b_var_pop = 0.0, std::convert::identity;
    d3b_stddev_samp = 1.0, f64::sqrt;
    d3b_stddev_pop = 0.0, f64::sqrt;
}

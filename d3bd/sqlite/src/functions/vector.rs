//! libsql's vector functions and storage formats. `d3bd/engine/src/tests/vectors.rs` compares them with results from
//! libsql.
//!
//! All arithmetic is exactly defined by IEEE 754 and has a fixed order, so every CPU produces the same bits.

use std::ffi::{CStr, c_int};
use std::rc::Rc;

use rusqlite::{Connection, ffi};

use super::{CallError, FunctionCall, charge};
use crate::error::sqlite_failure;
use crate::{context, limits};

/// Maximum number of dimensions, as in libsql.
const DIMENSIONS_MAX: usize = 65_536;

/// Approximate cost of processing one dimension or parsing one byte, in bytes of copying.
const BYTES_PER_DIMENSION: u64 = 16;

/// A vector's element type. The discriminant is stored in the last byte of an odd-length blob; even-length blobs are
/// `F32`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Element {
    F32 = 1,
    F64 = 2,
    /// 1 for a positive value, otherwise -1.
    Bit = 3,
    /// Quantized to 256 levels between the minimum and maximum value.
    F8 = 4,
    F16 = 5,
    /// bfloat16: the upper half of an `F32`.
    B16 = 6,
}

/// Each element type with its spelling in column types such as `F32_BLOB(3)` or `FLOAT32(3)`.
pub(super) const ELEMENTS: [(Element, &str); 6] = [
    (Element::F32, "32"),
    (Element::F64, "64"),
    (Element::Bit, "1BIT"),
    (Element::F8, "8"),
    (Element::F16, "16"),
    (Element::B16, "B16"),
];

/// The column type that holds such vectors.
pub(super) fn column_type(element: Element, dimensions: usize) -> String {
    format!("F{}_BLOB({dimensions})", ELEMENTS[element as usize - 1].1)
}

pub(super) struct Vector {
    pub element: Element,
    values: Vec<f64>,
}

impl Vector {
    /// Parses an argument. A text vector has type `F32`, but keeps full precision until it is encoded.
    ///
    /// # Errors
    ///
    /// Fails if the argument is not a valid vector or has too many dimensions.
    pub fn of(call: &FunctionCall<'_>, index: usize) -> Result<Vector, String> {
        match call.kind(index) {
            ffi::SQLITE_TEXT => Vector::parse(call.text(index).unwrap_or_default()),
            ffi::SQLITE_BLOB => Vector::decode(call.blob(index)).ok_or_else(|| "the blob is not a vector".to_owned()),
            _ => Err("expected a blob or a string such as '[1, 2.5]'; filter out NULL with WHERE".to_owned()),
        }
        .and_then(|vector| {
            limits::spend(vector.values.len() as u64 * BYTES_PER_DIMENSION);
            let fits = vector.values.len() <= DIMENSIONS_MAX;
            fits.then_some(vector).ok_or_else(|| format!("a vector can have at most {DIMENSIONS_MAX} dimensions"))
        })
    }

    fn parse(text: &[u8]) -> Result<Vector, String> {
        limits::spend(text.len() as u64 * BYTES_PER_DIMENSION);
        let inner = str::from_utf8(text).ok().and_then(|text| text.trim_ascii().strip_prefix('[')?.strip_suffix(']'));
        let inner = inner.ok_or("the string must start with [ and end with ]")?.trim_ascii();
        let number = |(at, text): (usize, &str)| {
            let value = text.trim_ascii().parse().ok().filter(|value: &f64| value.is_finite());
            value.ok_or_else(|| format!("invalid float at position {at}"))
        };
        let numbers = inner.split(',').take(if inner.is_empty() { 0 } else { DIMENSIONS_MAX + 1 });
        Ok(Vector { element: Element::F32, values: numbers.enumerate().map(number).collect::<Result<_, _>>()? })
    }

    fn decode(blob: &[u8]) -> Option<Vector> {
        fn each<const N: usize>(data: &[u8], value: impl Fn([u8; N]) -> f64) -> Option<Vec<f64>> {
            let (values, []) = data.as_chunks() else { return None };
            Some(values.iter().take(DIMENSIONS_MAX + 1).copied().map(value).collect())
        }
        let (element, data) = match blob {
            [data @ .., number] if blob.len() % 2 == 1 => (ELEMENTS.get(usize::from(*number).checked_sub(1)?)?.0, data),
            _ => (Element::F32, blob),
        };
        let values = match element {
            Element::F32 => each(data, |bytes| f32::from_le_bytes(bytes).into())?,
            Element::F64 => each(data, f64::from_le_bytes)?,
            Element::F16 => each(data, |bytes| from_half(u16::from_le_bytes(bytes)))?,
            Element::B16 => each(data, |[low, high]| f32::from_le_bytes([0, 0, low, high]).into())?,
            Element::Bit => {
                let count = (8 * data.len()).checked_sub((*data.last()?).into())?.min(DIMENSIONS_MAX + 1);
                (0..count).map(|at| if data[at / 8] >> (at % 8) & 1 == 1 { 1.0 } else { -1.0 }).collect()
            }
            Element::F8 => {
                let (data, [_, padding]) = data.split_last_chunk()?;
                let (data, least) = data.split_last_chunk()?;
                let (data, step) = data.split_last_chunk()?;
                let least = f32::from_le_bytes(*least);
                let step = f32::from_le_bytes(*step);
                let data = &data[..data.len().checked_sub((*padding).into())?];
                each(data, |[steps]| (f32::from(steps) * step + least).into())?
            }
        };
        Some(Vector { element, values })
    }

    /// # Errors
    ///
    /// Fails if an element is NaN or out of range.
    pub fn encode(&self, element: Element) -> Result<Vec<u8>, String> {
        let singles = self.values.iter().map(|value| *value as f32);
        // NaN bit patterns differ between CPUs.
        let greatest = if element == Element::F64 { f64::MAX } else { f32::MAX.into() };
        if !self.values.iter().all(|value| value.abs() <= greatest) {
            return Err("an element is too large, or is not a number".to_owned());
        }
        let mut blob = Vec::new();
        match element {
            Element::F32 => return Ok(singles.flat_map(f32::to_le_bytes).collect()),
            Element::F64 => blob.extend(self.values.iter().flat_map(|value| value.to_le_bytes())),
            Element::F16 => blob.extend(singles.flat_map(|value| to_half(value.into()).to_le_bytes())),
            Element::B16 => blob.extend(singles.flat_map(|value| ((value.to_bits() >> 16) as u16).to_le_bytes())),
            Element::Bit => {
                let byte = |eight: &[f64]| eight.iter().rev().fold(0, |bits, it| bits << 1 | u8::from(*it > 0.0));
                blob.extend(self.values.chunks(8).map(byte));
                blob.resize(blob.len() | 1, 0);
                blob.push((8 * (blob.len() + 1) - self.values.len()) as u8);
            }
            Element::F8 => {
                let least = singles.clone().min_by(f32::total_cmp).unwrap_or(0.0);
                let step = (singles.clone().max_by(f32::total_cmp).unwrap_or(0.0) - least) / 255.0;
                blob.extend(singles.map(|value| ((value - least) / step + 0.5) as u8));
                let padding = blob.len().next_multiple_of(4) - blob.len();
                blob.resize(blob.len() + padding, 0);
                blob.extend([&step.to_le_bytes()[..], &least.to_le_bytes(), &[0, padding as u8]].concat());
            }
        }
        blob.push(element as u8);
        Ok(blob)
    }

    pub fn column_type(&self) -> String {
        column_type(self.element, self.values.len())
    }

    fn distance(&self, other: &Vector, is_cosine: bool) -> Result<f32, String> {
        if (self.element, self.values.len()) != (other.element, other.values.len()) {
            let one = self.column_type();
            let other = other.column_type();
            return Err(format!("vectors must have the same type and length: {one} != {other}"));
        }
        let pairs = self.values.iter().zip(&other.values);
        macro_rules! in_precision {
            ($float:ty) => {{
                let [mut product, mut first, mut second, mut apart]: [$float; 4] = [0.0; 4];
                for (a, b) in pairs.map(|(a, b)| (*a as $float, *b as $float)) {
                    product += a * b;
                    first += a * a;
                    second += b * b;
                    apart += (a - b) * (a - b);
                }
                if is_cosine { 1.0 - product as f64 / ((first * second) as f64).sqrt() } else { (apart as f64).sqrt() }
            }};
        }
        Ok(match self.element {
            Element::Bit if is_cosine => pairs.filter(|(a, b)| a != b).count() as f32,
            Element::Bit => return Err("l2 distance is not supported for bit vectors".to_owned()),
            Element::F64 => in_precision!(f64) as f32,
            Element::F32 | Element::F8 | Element::F16 | Element::B16 => in_precision!(f32) as f32,
        })
    }
}

/// Decodes an IEEE 754 binary16.
fn from_half(bits: u16) -> f64 {
    let size = match (i32::from(bits >> 10 & 31), f64::from(bits & 1023)) {
        (0, fraction) => libm::scalbn(fraction, -24),
        (31, _) => f64::INFINITY,
        (exponent, fraction) => libm::scalbn(1024.0 + fraction, exponent - 25),
    };
    if bits >> 15 == 1 { -size } else { size }
}

/// Rounds a finite number to the nearest binary16.
fn to_half(value: f64) -> u16 {
    let exponent = libm::ilogb(value).max(-14);
    let bits = (exponent + 14) * 1024 + libm::scalbn(value.abs(), 10 - exponent).round_ties_even() as i32;
    bits.min(31 << 10) as u16 | u16::from(value.is_sign_negative()) << 15
}

type VectorFunction = fn(&FunctionCall<'_>) -> Result<(), String>;

/// Each function's name, argument count and implementation.
static FUNCTIONS: [(&CStr, c_int, VectorFunction); 11] = [
    (c"vector", 1, |call| convert(call, Element::F32)),
    (c"vector32", 1, |call| convert(call, Element::F32)),
    (c"vector64", 1, |call| convert(call, Element::F64)),
    (c"vector1bit", 1, |call| convert(call, Element::Bit)),
    (c"vector8", 1, |call| convert(call, Element::F8)),
    (c"vector16", 1, |call| convert(call, Element::F16)),
    (c"vectorb16", 1, |call| convert(call, Element::B16)),
    (c"vector_extract", 1, extract),
    (c"vector_distance_cos", 2, |call| distance(call, true)),
    (c"vector_distance_l2", 2, |call| distance(call, false)),
    (c"libsql_vector_idx", -1, index_entry),
];

pub(super) fn register(connection: &Connection) -> rusqlite::Result<()> {
    unsafe extern "C" fn run(context: *mut ffi::sqlite3_context, count: c_int, values: *mut *mut ffi::sqlite3_value) {
        // SAFETY: SQLite calls this with user data that points to a function in `FUNCTIONS`.
        let (call, function) = unsafe {
            (FunctionCall::new(context, count, values), *ffi::sqlite3_user_data(context).cast::<VectorFunction>())
        };
        let invalid = |message| CallError::Invalid(format!("vector: {message}"));
        call.lenient(|call| function(call).map_err(invalid).and_then(|()| charge(0)));
    }
    for (name, count, function) in &FUNCTIONS {
        let flags = ffi::SQLITE_UTF8 | ffi::SQLITE_DETERMINISTIC | ffi::SQLITE_INNOCUOUS;
        let name = name.as_ptr();
        let data = std::ptr::from_ref(function).cast_mut().cast();
        // SAFETY: the connection is open, the name is a C string, and the user data is static.
        let code = unsafe {
            ffi::sqlite3_create_function_v2(connection.handle(), name, *count, flags, data, Some(run), None, None, None)
        };
        if code != ffi::SQLITE_OK {
            return Err(sqlite_failure(code, None));
        }
    }
    Ok(())
}

fn convert(call: &FunctionCall<'_>, element: Element) -> Result<(), String> {
    let blob = Vector::of(call, 0)?.encode(element)?;
    call.report(call.buffer(blob.len()).map(|mut result| {
        result.push(&blob);
        result.finish(call, false);
    }));
    Ok(())
}

fn extract(call: &FunctionCall<'_>) -> Result<(), String> {
    let digits = |value: &f64| {
        let mut text = [0_u8; 32];
        // SAFETY: SQLite writes at most that many bytes, and the format takes one double.
        unsafe { ffi::sqlite3_snprintf(text.len() as c_int, text.as_mut_ptr().cast(), c"%g".as_ptr(), *value) };
        text.iter().take_while(|byte| **byte != 0).copied().map(char::from).collect()
    };
    let values: Vec<String> = Vector::of(call, 0)?.values.iter().map(digits).collect();
    limits::spend(values.len() as u64 * 64 * BYTES_PER_DIMENSION);
    call.set_text(format!("[{}]", values.join(",")).as_bytes());
    Ok(())
}

fn distance(call: &FunctionCall<'_>, is_cosine: bool) -> Result<(), String> {
    let distance = cached(call, 0)?.distance(&*cached(call, 1)?, is_cosine)?;
    // SAFETY: the context is valid during the call. SQLite converts NaN to NULL.
    unsafe { ffi::sqlite3_result_double(call.context, distance.into()) };
    Ok(())
}

/// Parses an argument. For a constant string, SQLite caches the parsed vector until the statement ends.
fn cached(call: &FunctionCall<'_>, index: usize) -> Result<Rc<Vector>, String> {
    if let Some(known) = call.remembered::<Vector>(index) {
        limits::spend(known.values.len() as u64 * BYTES_PER_DIMENSION);
        return Ok(known);
    }
    let vector = Rc::new(Vector::of(call, index)?);
    // This memory counts only toward the footprint, so large vectors are not cached.
    if call.kind(index) == ffi::SQLITE_TEXT && vector.values.len() <= 4_096 {
        call.remember(index, vector.clone());
    }
    Ok(vector)
}

/// A vector index entry stores only the vector's type, see [`super::vector_index`].
fn index_entry(call: &FunctionCall<'_>) -> Result<(), String> {
    context::note(|report| report.has_indexed_vector = true);
    if !call.arguments.is_empty() && call.kind(0) != ffi::SQLITE_NULL {
        call.set_text(Vector::of(call, 0)?.column_type().as_bytes());
    }
    Ok(())
}

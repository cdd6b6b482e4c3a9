//! Compiles a regular expression. The cost of each phase is estimated, limited and charged before it runs.

use std::fmt::Display;

use regex_automata::PatternID;
use regex_automata::nfa::thompson::{Compiler, NFA};
use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem, Flag};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};

use crate::functions::{Allocation, CallError, charge};

/// Maximum pattern length, in bytes.
const PATTERN_BYTES_MAX: usize = 50_000;

/// Maximum nesting of groups, classes and repetitions. The compiler recurses over them.
const DEPTH_MAX: u32 = 64;

/// Maximum [`ClassWork`], in code points.
const CLASS_WORK_MAX: u64 = 1 << 26;

/// Maximum [`size`]. It allows for `\w{300}`.
const SIZE_MAX: u64 = 250_000;

/// Approximate memory per unit of [`size`], in bytes.
const MEMORY_PER_UNIT: u64 = 64;

/// Approximate cost of one byte of a pattern or one unit of [`size`], in bytes of copying.
const COST_PER_UNIT: u64 = 1024;

/// Approximate cost of one code point of [`ClassWork`], in bytes of copying.
const COST_PER_CODE_POINT: u64 = 8;

pub(super) struct Pattern {
    pub nfa: NFA,
    /// Counts toward the memory limit in place of the automaton, which SQLite does not allocate. It is never touched.
    _reservation: Allocation,
}

impl Pattern {
    /// # Errors
    ///
    /// Fails if the pattern is invalid or too large, or the operation reaches a limit.
    pub fn new(pattern: &[u8], ignores_case: bool) -> Result<Pattern, CallError> {
        let too_large = || invalid("it is too large; shorten it, or use smaller repetition counts and ASCII classes");
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(too_large());
        }
        let pattern = str::from_utf8(pattern).map_err(|_| invalid("it is not UTF-8"))?;
        let length = pattern.len() as u64;
        // Adding a character to a class takes linear time.
        charge((length + 32) * COST_PER_UNIT + length * length)?;
        let ast = ast::parse::ParserBuilder::new().nest_limit(DEPTH_MAX).build().parse(pattern);
        let ast = ast.map_err(|error| invalid_at(error.kind(), error.span()))?;

        let Ok(work) = ast::visit(&ast, ClassWork { code_points: 0, ignores_case });
        if work > CLASS_WORK_MAX {
            return Err(too_large());
        }
        charge(work * COST_PER_CODE_POINT)?;
        let hir = TranslatorBuilder::new().case_insensitive(ignores_case).build().translate(pattern, &ast);
        let hir = hir.map_err(|error| invalid_at(error.kind(), error.span()))?;

        let size = size(&hir);
        if size > SIZE_MAX {
            return Err(too_large());
        }
        charge(size * COST_PER_UNIT)?;
        let reservation = Allocation::new(size * MEMORY_PER_UNIT)?;
        Ok(Pattern { nfa: Compiler::new().build_from_hir(&hir).map_err(invalid)?, _reservation: reservation })
    }

    /// The index of the group with this number or name.
    pub fn group(&self, name: &str) -> Option<usize> {
        let groups = self.nfa.group_info();
        let index = name.parse().ok().or_else(|| groups.to_index(PatternID::ZERO, name));
        index.filter(|index| *index < groups.group_len(PatternID::ZERO))
    }
}

fn invalid(reason: impl Display) -> CallError {
    CallError::Invalid(format!("invalid regular expression: {reason}"))
}

fn invalid_at(reason: impl Display, span: &ast::Span) -> CallError {
    invalid(format_args!("{reason} (offset {})", span.start.offset))
}

/// The number of bytes, character ranges and operators in an expression, with repetitions expanded.
fn size(hir: &Hir) -> u64 {
    let inner = match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => 0,
        HirKind::Literal(literal) => literal.0.len() as u64,
        HirKind::Class(Class::Unicode(class)) => class.ranges().len() as u64 + if class.is_ascii() { 0 } else { 16 },
        HirKind::Class(Class::Bytes(class)) => class.ranges().len() as u64,
        HirKind::Capture(capture) => size(&capture.sub).saturating_add(1),
        HirKind::Repetition(repetition) => {
            size(&repetition.sub).saturating_mul(repetition.max.unwrap_or(repetition.min).max(1).into())
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => parts.iter().map(size).fold(0, u64::saturating_add),
    };
    inner.saturating_add(1)
}

/// Estimates the work of building a pattern's character classes. Case folding visits every code point of a class.
struct ClassWork {
    code_points: u64,
    /// Whether the flag `i` has appeared so far.
    ignores_case: bool,
}

impl ClassWork {
    /// The equivalent of copying and merging the table of a class such as `\w`.
    const TABLE: u64 = 1 << 14;

    /// Counts a class that may contain any character.
    fn add_large(&mut self) {
        self.code_points += if self.ignores_case { char::MAX.into() } else { ClassWork::TABLE };
    }
}

impl ast::Visitor for ClassWork {
    type Output = u64;
    type Err = !;

    fn finish(self) -> Result<u64, !> {
        Ok(self.code_points)
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), !> {
        let has_flag = |flags: &ast::Flags| flags.flag_state(Flag::CaseInsensitive) == Some(true);
        match ast {
            Ast::Flags(set) => self.ignores_case |= has_flag(&set.flags),
            Ast::Group(group) => self.ignores_case |= group.flags().is_some_and(has_flag),
            Ast::ClassPerl(_) => self.code_points += ClassWork::TABLE,
            Ast::ClassUnicode(_) => self.add_large(),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), !> {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) | ClassSetItem::Union(_) => {}
            ClassSetItem::Range(range) if self.ignores_case => {
                self.code_points += u64::from(range.end.c).saturating_sub(range.start.c.into());
            }
            ClassSetItem::Range(_) | ClassSetItem::Ascii(ast::ClassAscii { negated: false, .. }) => {}
            ClassSetItem::Perl(ast::ClassPerl { negated: false, .. }) => self.code_points += ClassWork::TABLE,
            ClassSetItem::Ascii(_) | ClassSetItem::Perl(_) | ClassSetItem::Unicode(_) | ClassSetItem::Bracketed(_) => {
                self.add_large();
            }
        }
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _operation: &ClassSetBinaryOp) -> Result<(), !> {
        self.add_large();
        Ok(())
    }
}

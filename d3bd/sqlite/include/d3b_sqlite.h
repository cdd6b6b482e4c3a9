/*
** The changes that d3b makes to SQLite, without a patch of its source. SQLite includes this file before its own headers
** (SQLITE_CUSTOM_INCLUDE, see .cargo/config.toml). The functions that are declared here are in d3bd/sqlite/src/functions
** and d3bd/sqlite/src/limits.rs.
**
** After a change of this file, raise D3B_SQLITE in .cargo/config.toml: Cargo does not know that the build depends on it.
*/
#ifndef D3B_SQLITE_H
#define D3B_SQLITE_H

#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

struct sqlite3_context;
struct sqlite3_value;
struct Fts5ExtensionApi;
struct Fts5Context;

/*
** Floating point must have the same results on every processor. The system's libm chooses its code by the processor, so
** functions whose results IEEE 754 does not define exactly come from the Rust crate libm. Compilers must not use fused
** multiply-add instructions.
*/
#if !defined(__x86_64__) || defined(__FMA__)
# if defined(__clang__)
#  pragma STDC FP_CONTRACT OFF
# else
#  pragma GCC optimize ("fp-contract=off")
# endif
#endif

double d3b_acos(double), d3b_acosh(double), d3b_asin(double), d3b_asinh(double), d3b_atan(double), d3b_atanh(double);
double d3b_cos(double), d3b_cosh(double), d3b_exp(double), d3b_log(double), d3b_log10(double), d3b_log2(double);
double d3b_sin(double), d3b_sinh(double), d3b_tan(double), d3b_tanh(double);
double d3b_atan2(double, double), d3b_pow(double, double);
#define acos d3b_acos
#define acosh d3b_acosh
#define asin d3b_asin
#define asinh d3b_asinh
#define atan d3b_atan
#define atan2 d3b_atan2
#define atanh d3b_atanh
#define cos d3b_cos
#define cosh d3b_cosh
#define exp d3b_exp
#define log d3b_log
#define log10 d3b_log10
#define log2 d3b_log2
#define pow d3b_pow
#define sin d3b_sin
#define sinh d3b_sinh
#define tan d3b_tan
#define tanh d3b_tanh

/*
** Memory and work of one operation. Allocations that are larger than a page are for values, and are the same on every
** replica. Smaller ones depend on what is cached. So only large allocations, copies and comparisons are counted. SQLite
** stores the size of an allocation in the 8 bytes before it (mem1.c). These functions get the address of those bytes.
*/
#undef HAVE_MALLOC_USABLE_SIZE
#define D3B_LARGE (66 * 1024)

/*
** Many databases are open at once. So a connection allocates each page when it needs it, and reserves little memory for small
** allocations.
*/
#define SQLITE_DEFAULT_PCACHE_INITSZ 0
#define SQLITE_DEFAULT_LOOKASIDE 512,16

void *d3b_allocate(size_t size);
void *d3b_reallocate(void *old, size_t old_size, size_t size);
void d3b_free(void *old, size_t old_size);
void d3b_memory_failed(void);
void d3b_work(uint64_t bytes);

static inline size_t d3bSizeOf(const void *allocation){
  return (size_t)*(const int64_t*)allocation + 8;
}
static inline void *d3bMalloc(size_t size){
  void *new;
  if( size>D3B_LARGE ) return d3b_allocate(size);
  new = malloc(size);
  if( new==0 ) d3b_memory_failed();
  return new;
}
static inline void d3bFree(void *old){
  size_t old_size = d3bSizeOf(old);
  if( old_size>D3B_LARGE ) d3b_free(old, old_size);
  else free(old);
}
static inline void *d3bRealloc(void *old, size_t size){
  size_t old_size = d3bSizeOf(old);
  void *new;
  if( size>D3B_LARGE || old_size>D3B_LARGE ) return d3b_reallocate(old, old_size, size);
  new = realloc(old, size);
  if( new==0 ) d3b_memory_failed();
  return new;
}
#define malloc(size) d3bMalloc(size)
#define free(old) d3bFree(old)
#define realloc(old, size) d3bRealloc(old, size)

static inline int d3bMemcmp(const void *a, const void *b, size_t size){
  if( size>D3B_LARGE ) d3b_work(size);
  return memcmp(a, b, size);
}
static inline void *d3bMemcpy(void *to, const void *from, size_t size){
  if( size>D3B_LARGE ) d3b_work(size);
  return memcpy(to, from, size);
}
static inline void *d3bMemmove(void *to, const void *from, size_t size){
  if( size>D3B_LARGE ) d3b_work(size);
  return memmove(to, from, size);
}
#undef memcmp
#undef memcpy
#undef memmove
#define memcmp(...) d3bMemcmp(__VA_ARGS__)
#define memcpy(...) d3bMemcpy(__VA_ARGS__)
#define memmove(...) d3bMemmove(__VA_ARGS__)

/*
** The preupdate hook does not see the rows of CREATE TABLE AS and the entries of a new index. Their bytes are counted when
** they are inserted, and too many of them end the statement. SQLite calls sqlite3BtreeInsert at two places, both with a cursor
** pC, the instruction pOp and the payload x. There the macro turns the first argument into d3b_pC. In the declaration and the
** definition of the function it becomes d3b_BtCursor.
*/
int d3b_insert(uint64_t bytes);
#define sqlite3BtreeInsert(cursor, ...) sqlite3BtreeInsertOfSqlite(d3b_##cursor, __VA_ARGS__)
#define d3b_BtCursor BtCursor
#define d3b_pC ( \
  (pOp->p4type!=P4_NOTUSED || pC->isEphemeral || d3b_insert(x.pKey ? (uint64_t)x.nKey : (uint64_t)x.nData + x.nZero)) \
    ? (void)0 : sqlite3_interrupt(db), pC)

/*
** ALTER TABLE ADD COLUMN checks the old rows with PRAGMA quick_check, which also checks pages. They differ between replicas, so
** no page is checked while an entry is applied, and all trees count as empty. SQLite calls sqlite3BtreeIntegrityCheck at one
** place, with the connection db. There the macro begins a call of the function that is defined here.
*/
struct sqlite3;
struct Btree;
#define D3B_CHECK_PARAMETERS \
  struct sqlite3 *connection, struct Btree *tree, unsigned int *roots, struct sqlite3_value *counts, \
  int root_count, int errors_max, int *error_count, char **report
int d3b_is_entry(void);
static void sqlite3MemSetArrayInt64(struct sqlite3_value*, int, long long);
static int sqlite3BtreeIntegrityCheckOfSqlite(D3B_CHECK_PARAMETERS);
static int d3bIntegrityCheck(D3B_CHECK_PARAMETERS){
  int i;
  if( !d3b_is_entry() ){
    return sqlite3BtreeIntegrityCheckOfSqlite(
      connection, tree, roots, counts, root_count, errors_max, error_count, report
    );
  }
  for(i=0; i<root_count; i++) sqlite3MemSetArrayInt64(counts, i, 0);
  *error_count = 0;
  *report = 0;
  return 0;
}
#define sqlite3BtreeIntegrityCheck(connection, ...) d3b_check_##connection, __VA_ARGS__)
#define d3b_check_sqlite3 sqlite3BtreeIntegrityCheckOfSqlite(sqlite3
#define d3b_check_db d3bIntegrityCheck(db

/*
** A failed statement keeps what it has changed, or SQLite undoes that, and does not tell which. SQLite calls
** sqlite3VdbeCloseStatement at one place, with eStatementOp. There the macro reports that the changes are undone.
** Without a statement journal (iStatement) nothing is undone, see findings/sqlite-failed-delete-keeps-changes.sh.
*/
void d3b_undone(void);
#define sqlite3VdbeCloseStatement(vdbe, operation) sqlite3VdbeCloseStatementOfSqlite(vdbe, d3b_close_##operation)
#define d3b_close_int int
#define d3b_close_eStatementOp (eStatementOp==SAVEPOINT_ROLLBACK && p->iStatement ? d3b_undone() : (void)0, eStatementOp)

/*
** SQL functions. SQLite's tables of functions use a name without parentheses, and the definition has parentheses. So a
** macro with arguments renames only the definition, and the tables get the function that is defined here with the old name.
*/
#define D3B_PARAMETERS struct sqlite3_context *context, int count, struct sqlite3_value **arguments

/* Replaced functions. */
#define D3B_REPLACED(name, by) \
  void by(D3B_PARAMETERS); \
  static void name(D3B_PARAMETERS){ by(context, count, arguments); }

/* Functions whose results depend on the process. SQLite also calls them in statements of its own, such as those of ALTER TABLE. */
D3B_REPLACED(changes, d3b_changes)
D3B_REPLACED(randomBlob, d3b_randomblob)
D3B_REPLACED(randomFunc, d3b_random)
D3B_REPLACED(total_changes, d3b_total_changes)
#define changes(...) changesOfSqlite(__VA_ARGS__)
#define randomBlob(...) randomBlobOfSqlite(__VA_ARGS__)
#define randomFunc(...) randomFuncOfSqlite(__VA_ARGS__)
#define total_changes(...) total_changesOfSqlite(__VA_ARGS__)

/* SQLite's functions recurse, or take a time that grows with the product of the lengths of their arguments. */
D3B_REPLACED(instrFunc, d3b_instr)
D3B_REPLACED(likeFunc, d3b_like)
D3B_REPLACED(replaceFunc, d3b_replace)
D3B_REPLACED(trimFunc, d3b_trim)
D3B_REPLACED(unhexFunc, d3b_unhex)
#define instrFunc(...) instrFuncOfSqlite(__VA_ARGS__)
#define likeFunc(...) likeFuncOfSqlite(__VA_ARGS__)
#define replaceFunc(...) replaceFuncOfSqlite(__VA_ARGS__)
#define trimFunc(...) trimFuncOfSqlite(__VA_ARGS__)
#define unhexFunc(...) unhexFuncOfSqlite(__VA_ARGS__)

/* Functions that run only if another function permits it. That one also counts their work. */
#define D3B_CHARGED(name, by) \
  int by(D3B_PARAMETERS); \
  static void name##OfSqlite(D3B_PARAMETERS); \
  static void name(D3B_PARAMETERS){ if( by(context, count, arguments) ) name##OfSqlite(context, count, arguments); }

D3B_CHARGED(jsonExtractFunc, d3b_charge_reads)
D3B_CHARGED(jsonPatchFunc, d3b_charge_patch)
D3B_CHARGED(jsonRemoveFunc, d3b_charge_reads)
D3B_CHARGED(jsonReplaceFunc, d3b_charge_reads)
D3B_CHARGED(jsonSetFunc, d3b_charge_reads)
D3B_CHARGED(lengthFunc, d3b_charge_reads)
D3B_CHARGED(substrFunc, d3b_charge_reads)
#define jsonExtractFunc(...) jsonExtractFuncOfSqlite(__VA_ARGS__)
#define jsonPatchFunc(...) jsonPatchFuncOfSqlite(__VA_ARGS__)
#define jsonRemoveFunc(...) jsonRemoveFuncOfSqlite(__VA_ARGS__)
#define jsonReplaceFunc(...) jsonReplaceFuncOfSqlite(__VA_ARGS__)
#define jsonSetFunc(...) jsonSetFuncOfSqlite(__VA_ARGS__)
#define lengthFunc(...) lengthFuncOfSqlite(__VA_ARGS__)
#define substrFunc(...) substrFuncOfSqlite(__VA_ARGS__)

/* Functions that tell of one replica. They fail while an entry is applied. */
D3B_CHARGED(compileoptiongetFunc, d3b_permit_local)
D3B_CHARGED(compileoptionusedFunc, d3b_permit_local)
D3B_CHARGED(fts5SourceIdFunc, d3b_permit_local)
D3B_CHARGED(sourceidFunc, d3b_permit_local)
D3B_CHARGED(versionFunc, d3b_permit_version)
#define compileoptiongetFunc(...) compileoptiongetFuncOfSqlite(__VA_ARGS__)
#define compileoptionusedFunc(...) compileoptionusedFuncOfSqlite(__VA_ARGS__)
#define fts5SourceIdFunc(...) fts5SourceIdFuncOfSqlite(__VA_ARGS__)
#define sourceidFunc(...) sourceidFuncOfSqlite(__VA_ARGS__)
#define versionFunc(...) versionFuncOfSqlite(__VA_ARGS__)

/*
** Functions whose calls are counted. Each takes as long as many steps of the virtual machine, however short its arguments
** are.
*/
void d3b_call(void);
#define D3B_COUNTED(name) \
  static void name##OfSqlite(D3B_PARAMETERS); \
  static void name(D3B_PARAMETERS){ d3b_call(); name##OfSqlite(context, count, arguments); }

D3B_COUNTED(bytelengthFunc)
D3B_COUNTED(cdateFunc)
D3B_COUNTED(charFunc)
D3B_COUNTED(concatFunc)
D3B_COUNTED(concatwsFunc)
D3B_COUNTED(ctimeFunc)
D3B_COUNTED(ctimestampFunc)
D3B_COUNTED(dateFunc)
D3B_COUNTED(datetimeFunc)
D3B_COUNTED(hexFunc)
D3B_COUNTED(jsonArrayFunc)
D3B_COUNTED(jsonArrayLengthFunc)
D3B_COUNTED(jsonErrorFunc)
D3B_COUNTED(jsonObjectFunc)
D3B_COUNTED(jsonPrettyFunc)
D3B_COUNTED(jsonQuoteFunc)
D3B_COUNTED(jsonTypeFunc)
D3B_COUNTED(jsonValidFunc)
D3B_COUNTED(juliandayFunc)
D3B_COUNTED(lowerFunc)
D3B_COUNTED(printfFunc)
D3B_COUNTED(quoteFunc)
D3B_COUNTED(roundFunc)
D3B_COUNTED(soundexFunc)
D3B_COUNTED(strftimeFunc)
D3B_COUNTED(timediffFunc)
D3B_COUNTED(timeFunc)
D3B_COUNTED(unicodeFunc)
D3B_COUNTED(unistrFunc)
D3B_COUNTED(unixepochFunc)
D3B_COUNTED(upperFunc)
#define bytelengthFunc(...) bytelengthFuncOfSqlite(__VA_ARGS__)
#define cdateFunc(...) cdateFuncOfSqlite(__VA_ARGS__)
#define charFunc(...) charFuncOfSqlite(__VA_ARGS__)
#define concatFunc(...) concatFuncOfSqlite(__VA_ARGS__)
#define concatwsFunc(...) concatwsFuncOfSqlite(__VA_ARGS__)
#define ctimeFunc(...) ctimeFuncOfSqlite(__VA_ARGS__)
#define ctimestampFunc(...) ctimestampFuncOfSqlite(__VA_ARGS__)
#define dateFunc(...) dateFuncOfSqlite(__VA_ARGS__)
#define datetimeFunc(...) datetimeFuncOfSqlite(__VA_ARGS__)
#define hexFunc(...) hexFuncOfSqlite(__VA_ARGS__)
#define jsonArrayFunc(...) jsonArrayFuncOfSqlite(__VA_ARGS__)
#define jsonArrayLengthFunc(...) jsonArrayLengthFuncOfSqlite(__VA_ARGS__)
#define jsonErrorFunc(...) jsonErrorFuncOfSqlite(__VA_ARGS__)
#define jsonObjectFunc(...) jsonObjectFuncOfSqlite(__VA_ARGS__)
#define jsonPrettyFunc(...) jsonPrettyFuncOfSqlite(__VA_ARGS__)
#define jsonQuoteFunc(...) jsonQuoteFuncOfSqlite(__VA_ARGS__)
#define jsonTypeFunc(...) jsonTypeFuncOfSqlite(__VA_ARGS__)
#define jsonValidFunc(...) jsonValidFuncOfSqlite(__VA_ARGS__)
#define juliandayFunc(...) juliandayFuncOfSqlite(__VA_ARGS__)
#define lowerFunc(...) lowerFuncOfSqlite(__VA_ARGS__)
#define printfFunc(...) printfFuncOfSqlite(__VA_ARGS__)
#define quoteFunc(...) quoteFuncOfSqlite(__VA_ARGS__)
#define roundFunc(...) roundFuncOfSqlite(__VA_ARGS__)
#define soundexFunc(...) soundexFuncOfSqlite(__VA_ARGS__)
#define strftimeFunc(...) strftimeFuncOfSqlite(__VA_ARGS__)
#define timediffFunc(...) timediffFuncOfSqlite(__VA_ARGS__)
#define timeFunc(...) timeFuncOfSqlite(__VA_ARGS__)
#define unicodeFunc(...) unicodeFuncOfSqlite(__VA_ARGS__)
#define unistrFunc(...) unistrFuncOfSqlite(__VA_ARGS__)
#define unixepochFunc(...) unixepochFuncOfSqlite(__VA_ARGS__)
#define upperFunc(...) upperFuncOfSqlite(__VA_ARGS__)

/* snippet() of FTS5 compares each match in a row with every other one. */
#define D3B_FTS5_PARAMETERS \
  const struct Fts5ExtensionApi *api, struct Fts5Context *row, struct sqlite3_context *context, \
  int count, struct sqlite3_value **arguments
int d3b_charge_snippet(const struct Fts5ExtensionApi*, struct Fts5Context*, struct sqlite3_context*);
static void fts5SnippetFunctionOfSqlite(D3B_FTS5_PARAMETERS);
static void fts5SnippetFunction(D3B_FTS5_PARAMETERS){
  if( d3b_charge_snippet(api, row, context) ) fts5SnippetFunctionOfSqlite(api, row, context, count, arguments);
}
#define fts5SnippetFunction(...) fts5SnippetFunctionOfSqlite(__VA_ARGS__)

/* Full-text search needs a time that grows with the square of a query's length to parse it. */
struct sqlite3_vtab_cursor;
#define D3B_FILTER(name) \
  static int name##OfSqlite(struct sqlite3_vtab_cursor*, int, const char*, int, struct sqlite3_value**); \
  static int name(struct sqlite3_vtab_cursor *cursor, int plan, const char *text, int count, struct sqlite3_value **values){ \
    int code = d3b_charge_search(count, values); \
    return code ? code : name##OfSqlite(cursor, plan, text, count, values); \
  }
int d3b_charge_search(int, struct sqlite3_value**);
D3B_FILTER(fts3FilterMethod)
D3B_FILTER(fts5FilterMethod)
#define fts3FilterMethod(...) fts3FilterMethodOfSqlite(__VA_ARGS__)
#define fts5FilterMethod(...) fts5FilterMethodOfSqlite(__VA_ARGS__)

/* Comparisons of long texts that do not use memcmp. */
#define D3B_COLLATION(name) \
  static int name##OfSqlite(void*, int, const void*, int, const void*); \
  static int name(void *context, int a_size, const void *a, int b_size, const void *b){ \
    int size = a_size>b_size ? a_size : b_size; \
    if( size>D3B_LARGE ) d3b_work(size); \
    return name##OfSqlite(context, a_size, a, b_size, b); \
  }
D3B_COLLATION(nocaseCollatingFunc)
D3B_COLLATION(rtrimCollFunc)
#define nocaseCollatingFunc(...) nocaseCollatingFuncOfSqlite(__VA_ARGS__)
#define rtrimCollFunc(...) rtrimCollFuncOfSqlite(__VA_ARGS__)

#endif

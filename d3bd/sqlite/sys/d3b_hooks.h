/*
** Declares the hooks that the patches in patches/ call, and redirects some C library functions. SQLite includes this
** file first (SQLITE_CUSTOM_INCLUDE). The d3b_* functions are defined in the d3b-sqlite crate.
*/
#ifndef D3B_HOOKS_H
#define D3B_HOOKS_H

#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#ifdef __FAST_MATH__
# error "-ffast-math would make replicas compute different results; remove it from CFLAGS"
#endif

struct sqlite3_context;
struct sqlite3_value;
struct sqlite3_vtab;
struct Fts5Tokenizer;
struct Vdbe;

/* Returns nonzero while a log entry is being applied on this thread. */
int d3b_is_entry(void);
/* Reports that the current statement's changes are being rolled back. */
void d3b_undone(void);
/* Reports that the current statement has failed and keeps its changes, because its conflict resolution is FAIL. */
void d3b_kept(void);
/* Reports a row or command that is written to an FTS5 table. */
void d3b_full_text_write(int is_delete_command);
/* The size of a row in addition to its record, in bytes. Must equal ROW_OVERHEAD in the d3b-sqlite crate. */
#define D3B_ROW_OVERHEAD 8
/* Reports a b-tree that was emptied as a whole: the size of its rows, and the cost in bytes of copying. */
void d3b_cleared(uint64_t row_bytes, uint64_t work);
/* Returns nonzero if the preupdate hook must see each row of a DELETE without WHERE. */
int d3b_captures_rows(void);
/* Returns nonzero if PRAGMA quick_check must not look at rows. */
int d3b_checks_only_pages(void);
/* Chooses the rowid of a new row. `next` is SQLite's choice. `is_retry` is set if the previous result was in use. */
int64_t d3b_new_rowid(const char *table, int64_t next, int is_retry);
/* Returns random bits for a rowid, from the entry's seed. */
int64_t d3b_random_rowid(void);
/* Returns nonzero if the virtual tables of a module can be replicated. */
int d3b_permit_module(const char *module);
/* The authorizer action for reading a virtual table. Its first argument is the module. Must equal READ_MODULE in the d3b-sqlite crate. */
#define D3B_READ_MODULE 100
/* Returns method(table, savepoint), whose SQL has a user's permissions and limits. */
int d3b_call_module(int (*method)(struct sqlite3_vtab*, int), struct sqlite3_vtab *table, int savepoint);

/* Replacements for built-in SQL functions. */
typedef void D3bFunction(struct sqlite3_context*, int, struct sqlite3_value**);
D3bFunction d3b_random, d3b_randomblob;
D3bFunction d3b_instr, d3b_like, d3b_replace, d3b_trim, d3b_unhex;

/* Added SQL functions. */
D3bFunction d3b_regexp, d3b_regexpi, d3b_regexp_like, d3b_regexp_capture, d3b_regexp_replace;
D3bFunction d3b_text_lower, d3b_text_upper, d3b_text_casefold;
D3bFunction d3b_sha256, d3b_sha384, d3b_sha512, d3b_encode, d3b_decode, d3b_base64;
D3bFunction d3b_uuid4, d3b_uuid7, d3b_uuid_str, d3b_uuid_blob, d3b_uuid7_timestamp_ms;
D3bFunction d3b_spread_step, d3b_spread_inverse;
typedef void D3bAggregateValue(struct sqlite3_context*);
D3bAggregateValue d3b_stddev_samp, d3b_stddev_pop, d3b_var_samp, d3b_var_pop;

/* The xTokenize method of the cjk tokenizer, preceded by that of the tokenizer for other scripts. */
typedef int D3bToken(void*, int, const char*, int, int, int);
typedef int D3bTokenize(struct Fts5Tokenizer*, void*, int, const char*, int, D3bToken*);
int d3b_tokenize_cjk(D3bTokenize*, struct Fts5Tokenizer*, void*, int, const char*, int, D3bToken*);

/* Guards for built-in SQL functions. They return zero, with a result or error set, if the function must not run. */
typedef int D3bGuard(struct sqlite3_context*, int, struct sqlite3_value**);
D3bGuard d3b_permit_local, d3b_permit_version, d3b_permit_source_id, d3b_permit_option_used, d3b_permit_option_get;
D3bGuard d3b_permit_never, d3b_charge_reads;

/* Charges a full-text query. Returns an SQLite result code. */
int d3b_charge_search(int, struct sqlite3_value**);
/* Charges inserted bytes. Returns zero if the write limit is exceeded. */
int d3b_insert(uint64_t bytes);
/* The same for an index entry of a row that the preupdate hook reports. */
int d3b_index(uint64_t bytes);
/* Returns zero if a temporary b-tree or sorter may not grow to this size. */
int d3b_permit_temporary(uint64_t bytes);
/* Returns zero if the savepoint journal of a database may not grow to this size. */
int d3b_permit_journal(uint64_t bytes, uint64_t database_bytes);
/* Returns compile(statement), whose work is counted separately from the operation's. */
int d3b_apart(int (*compile)(struct Vdbe*), struct Vdbe *statement);
/* Charges one function call. */
void d3b_call(void);
/* Charges bytes that were copied or compared. Returns zero if the operation must stop. */
int d3b_try_spend(uint64_t bytes);
/* Charges a skipped overflow page. Returns zero if the thread must not block. */
int d3b_walk(uint64_t bytes);
/* The cost of passing one b-tree cell, in bytes of copying. */
#define D3B_CELL_WORK 32
/* The length at which error messages are cut, in bytes. */
#define D3B_MESSAGE_MAX (32 * 1024)

/* Makes the running statement fail with an error code before its next instruction. Defined by a patch. */
static void d3bAbort(int rc);
/* For d3bAbort(): the statement fails only if its progress handler says so, which is called before its next instruction. */
#define D3B_ASK_HANDLER (-1)

/* Charges work that is finished anyway. */
static inline void d3b_work(uint64_t bytes){
  if( !d3b_try_spend(bytes) ) d3bAbort(D3B_ASK_HANDLER);
}
/* Charges one pass over values. The step of their instruction pays for short ones. */
static inline void d3bChargePass(uint64_t bytes){
  if( bytes>256 ) d3b_work(bytes);
}

/* Charges a loop, which must return if the result is zero. Its statement then fails, whatever the loop returns. */
static inline int d3b_spend(uint64_t bytes){
  if( d3b_try_spend(bytes) ) return 1;
  d3bAbort(9 /* SQLITE_INTERRUPT */);
  return 0;
}
static inline void *d3bAllocated(void *allocation){
  if( allocation==0 ) d3bAbort(7 /* SQLITE_NOMEM */);
  return allocation;
}

/*
** The system's libm selects its code by CPU model. Functions whose results IEEE 754 does not define exactly come from
** the Rust libm crate instead, so that all replicas compute the same values.
*/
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
** Allocations, copies and comparisons larger than the largest page belong to values, and are the same on every replica.
** Smaller ones depend on cache contents, so only instructions charge them, by the size of their operands.
*/
#define D3B_LARGE (66 * 1024)

void *d3b_allocate(size_t size);
void *d3b_reallocate(void *old, size_t old_size, size_t size);
void d3b_free(void *old, size_t old_size);
void d3b_memory_failed(void);

/*
** Small allocations and the stack are limited too, but only roughly. Each thread checks them once per D3B_BATCH
** allocations, and for every allocation on a deep stack. d3b_permit_footprint() returns zero if the allocation must fail.
*/
#define D3B_BATCH 128
#define D3B_DEEP (1024 * 1024)
int d3b_permit_footprint(size_t stack_bytes);

static _Thread_local struct {
  int64_t allocations;  /* Since the last check */
  int64_t held;         /* Bytes allocated minus bytes freed, small and large */
  uintptr_t stack_top;  /* The highest frame that has allocated. The stack grows down. */
  int64_t *shard;       /* This thread's counter in d3bHeap.shards, once it has one */
} d3bFootprint;

int64_t d3b_held(void){
  return d3bFootprint.held;
}

/*
** The bytes that SQLite holds in the whole process, for the soft heap limit. So that threads rarely share a cache line,
** each adds to a shard, which moves to the total once it reaches D3B_SHARD_BYTES. The total is thus off by at most
** 512 KiB. Thread-local counters would lose their remainder with each thread that ends.
*/
#define D3B_SHARDS 32
#define D3B_SHARD_BYTES (16 * 1024)
static struct {
  int64_t total;
  unsigned threads;
  struct { _Alignas(128) int64_t bytes; } shards[D3B_SHARDS];
} d3bHeap;

static inline void d3bCount(int64_t bytes){
  d3bFootprint.held += bytes;
  if( d3bFootprint.shard==0 ){
    d3bFootprint.shard = &d3bHeap.shards[__atomic_fetch_add(&d3bHeap.threads, 1, __ATOMIC_RELAXED) % D3B_SHARDS].bytes;
  }
  if( llabs(__atomic_add_fetch(d3bFootprint.shard, bytes, __ATOMIC_RELAXED))>=D3B_SHARD_BYTES ){
    __atomic_fetch_add(&d3bHeap.total, __atomic_exchange_n(d3bFootprint.shard, 0, __ATOMIC_RELAXED), __ATOMIC_RELAXED);
  }
}

static inline int d3bPermitSmall(void){
  uintptr_t frame = (uintptr_t)__builtin_frame_address(0);
  if( frame>d3bFootprint.stack_top ) d3bFootprint.stack_top = frame;
  if( ++d3bFootprint.allocations>=D3B_BATCH || d3bFootprint.stack_top-frame>D3B_DEEP ){
    if( !d3b_permit_footprint(d3bFootprint.stack_top-frame) ) return 0;
    d3bFootprint.allocations = 0;
  }
  return 1;
}

/* Without malloc_usable_size(), mem1.c stores the size of an allocation in its first 8 bytes. */
#undef HAVE_MALLOC_USABLE_SIZE
static inline size_t d3bSizeOf(const void *allocation){
  return (size_t)*(const int64_t*)allocation + 8;
}
static inline void *d3bMalloc(size_t size){
  void *new;
  if( size>D3B_LARGE ){
    new = d3b_allocate(size);
    d3b_work(0);
  }else{
    if( !d3bPermitSmall() ) return 0;
    new = malloc(size);
    if( new==0 ) d3b_memory_failed();
  }
  if( new ) d3bCount((int64_t)size);
  return new;
}
static inline void d3bFree(void *old){
  size_t old_size = d3bSizeOf(old);
  d3bCount(-(int64_t)old_size);
  if( old_size>D3B_LARGE ){
    d3b_free(old, old_size);
  }else{
    free(old);
  }
}
static inline void *d3bRealloc(void *old, size_t size){
  size_t old_size = d3bSizeOf(old);
  void *new;
  if( !d3bPermitSmall() ) return 0;
  if( size>D3B_LARGE || old_size>D3B_LARGE ){
    new = d3b_reallocate(old, old_size, size);
    /* As in d3bMalloc(), which SQLite calls instead if the old memory is a lookaside slot. */
    if( size>D3B_LARGE ) d3b_work(0);
  }else{
    new = realloc(old, size);
    if( new==0 ) d3b_memory_failed();
  }
  if( new ) d3bCount((int64_t)size - (int64_t)old_size);
  return new;
}

static inline void d3bChargeBytes(size_t size){
  if( size>D3B_LARGE ) d3b_work(size);
}
static inline int d3bMemcmp(const void *a, const void *b, size_t size){
  d3bChargeBytes(size);
  return memcmp(a, b, size);
}
static inline void *d3bMemcpy(void *to, const void *from, size_t size){
  d3bChargeBytes(size);
  return memcpy(to, from, size);
}
static inline void *d3bMemmove(void *to, const void *from, size_t size){
  d3bChargeBytes(size);
  return memmove(to, from, size);
}
#undef memcmp
#undef memcpy
#undef memmove
#define memcmp(...) d3bMemcmp(__VA_ARGS__)
#define memcpy(...) d3bMemcpy(__VA_ARGS__)
#define memmove(...) d3bMemmove(__VA_ARGS__)

#endif

// The words of DuckDB's SQL that the page highlights, completes and quotes.

const split = (text) => text.trim().split(/\s+/);

// Words that are common names of columns, such as "hour" and "value", are left out.
export const KEYWORDS = split(`
  all and anti any as asc asof at between by case cast collate cross cube current desc describe distinct else end except exclude
  exists filter following from full group grouping having ilike in inner intersect interval is join lateral left like limit natural
  not nulls offset on or order outer over partition pivot positional preceding qualify recursive right rollup rows select semi show
  similar summarize tables then try_cast unbounded union unpivot using values when where window with within`);

export const TYPES = split("bigint blob boolean date decimal double float integer json smallint timestamp timestamptz uuid varchar");

export const FUNCTIONS = split(`
  abs approx_count_distinct approx_quantile arg_max arg_min avg bool_and bool_or ceil coalesce concat contains corr count date_diff
  date_part date_trunc dayofweek dense_rank epoch epoch_ms fill_gaps first first_value floor generate_series greatest histogram hop
  lag last last_value lead least length list ln lower max median min mode now ntile nullif pow quantile_cont quantile_disc range rank
  regexp_extract regexp_matches regexp_replace replace round row_number session split_part sqrt starts_with stddev strftime
  string_agg strptime substring sum time_bucket trim tumble unnest upper variance
  distinct_sketch hashtags hold increase merge_sketches quantile_sketch resample sketch_count sketch_quantile`);

const OTHER_RESERVED = split(`
  analyse analyze array asymmetric authorization binary both check collation column concurrently constraint create default
  deferrable do false fetch for foreign freeze glob initially into isnull lambda leading notnull null only overlaps pivot_longer
  pivot_wider placing primary references returning some symmetric table tablesample to trailing true unique unpack variadic verbose`);

const RESERVED = new Set([...KEYWORDS, ...OTHER_RESERVED]);

/** The name of a table or column, in quotes if it needs them. */
export const quoteName = (name) => (/^[a-z_][a-z\d_]*$/.test(name) && !RESERVED.has(name) ? name : `"${name.replaceAll('"', '""')}"`);

name: shop
profile: shop

flags:
  send_anonymous_usage_stats: false
  use_colors: false
  # A step whose model is gone must fail, instead of succeeding with nothing to do.
  warn_error_options: {error: [NoNodesForSelectionCriteria]}

# A run replaces the rows of its day, so any day can be retried or backfilled.
models:
  shop:
    +materialized: incremental
    +incremental_strategy: append
    +pre-hook: "{{ delete_day() }}"

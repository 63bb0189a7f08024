shop:
  target: default
  outputs:
    default:
      type: duckdb
      path: "{{ var('warehouse') }}"

sources:
  - name: shop
    schema: main
    tables:
      - name: raw_orders

models:
  - name: orders
    columns:
      - name: order_id
        data_tests: [not_null, unique]

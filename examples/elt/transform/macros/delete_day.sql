{% macro delete_day() %}
  {% if is_incremental() %}
    DELETE FROM {{ this }} WHERE day = '{{ var("day") }}'
  {% endif %}
{% endmacro %}

//! Tests of unknown keys, and of the templates of other tools.

use super::{check, messages};

#[test]
fn a_planned_key_is_pointed_to_where_it_works() {
    check(
        "retry: 2\nsteps: {a: {command: x}}",
        &["1:1 E0118 `retry` is not supported yet (`retry` belongs in a task)"],
    );
}

#[test]
fn a_wrong_key_has_no_further_consequences() {
    let codes = |text: &str| {
        let diagnostics = crate::lint("p.yaml", text);
        diagnostics
            .iter()
            .map(|diagnostic| diagnostic.code.as_str())
            .collect::<Vec<_>>()
    };

    // Neither is `b` unreachable, nor does its output conflict with that of `a`.
    let chain = |key: &str| {
        let a = "a: {command: x, returns: [n]}";
        format!("steps: {{{a}, b: {{command: x, returns: [n], {key}: [a]}}}}")
    };
    assert_eq!(codes(&chain("colour")), ["E0102", "E0208"]);
    assert_eq!(
        codes(&format!("start_at: a\n{}", chain("needds"))),
        ["E0102"]
    );

    // A step without `type: map` does not lack a command.
    assert_eq!(codes("steps: {a: {iterate_on: l}}"), ["E0102"]);
    assert_eq!(
        codes("steps: {a: {type: loop, max_iterations: 1, branches: {}}}"),
        ["E0102"]
    );
}

fn template_warnings(script: &str) -> Vec<String> {
    messages(&format!(
        "steps:\n  a:\n    command: |\n      true\n      {script}\n"
    ))
}

#[test]
fn templates_of_other_tools_get_a_warning() {
    assert_eq!(
        template_warnings("./load {{ ds }} logs/{{ ds }}"),
        [
            "5:14 E0218 `{{ ds }}` is not expanded: it is a template of another tool (use an \
             environment variable; `dagmar help step-environment` lists them)"
        ]
    );

    for script in [
        "ls logs/{{ds_nodash}}",
        "cut -f'1' {{ logical_date | ds }}",
        "echo {{ macros.ds_add(ds, 7) }}",
        "echo {{ params.city }}",
        "echo {{ dag_run.conf['city'] }}",
        "echo {{ run_id }}",
        "echo {{ ti.xcom_pull(task_ids='a') }}",
        "echo {{inputs.parameters.city}}",
        "echo ${{ secrets.TOKEN }}",
        "echo ${{ github.sha }}",
    ] {
        let found = template_warnings(script);
        assert!(
            matches!(&*found, [only] if only.contains("E0218")),
            "{script}: {found:?}"
        );
    }

    let found = messages("steps: {a: {command: [echo, '{{ run_id }}']}}");
    assert!(
        matches!(&*found, [only] if only.contains("E0218")),
        "{found:?}"
    );

    for key in [
        "env: {D: '{{ ds }}'}",
        "parameters: {d: '{{ ds }}'}",
        "parameters: {d: {default: '{{ ds }}'}}",
    ] {
        let found = messages(&format!("{key}\nsteps: {{a: {{command: echo}}}}"));
        assert!(
            matches!(&*found, [only] if only.contains("E0218")),
            "{key}: {found:?}"
        );
    }
}

#[test]
fn other_uses_of_double_braces_get_no_warning() {
    for script in [
        "docker inspect -f '{{.Id}}' db",
        "docker ps --format '{{ json . }} {{range .Ports}}{{ .params.x }}{{ end }}'",
        "kubectl get pods -o go-template='{{range $item := .items}}{{ $item }}{{end}}'",
        "awk '{{print $1}} {{ts=$1}} {{ ds++ }} {{ ds[$1]++ }} {{ item = 1 }}'",
        r#"python -c 'print(f"{{ds}} ${{env.x}}")'"#,
        r#"python -c "print(f\"{{params.x}}\")""#,
        r#"python -c 'print("{{ts}} {}".format(1))'"#,
        r#"dbt show --inline "select * from {{ ref('a') }} where x = {{ var('x') }}""#,
        r#"sed "s/{{ ds }}/$day/" query.sql"#,
        "echo {{ dsn }} {{ items }} {{ ds {{{{ é",
    ] {
        assert_eq!(template_warnings(script), [""; 0], "{script}");
    }
}

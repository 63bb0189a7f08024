//! What the web UI shows of a run: its graph, critical path, failures and items.

use dagmar_proto::v1;
use dagmar_run_log::timeline::TimelineQuery;
use dagmar_types::error::Code;

use crate::support::project::wait_until;
use crate::support::service::on_each_backend;

const SWEEP: &str = r#"
parameters: {sizes: [9, 10, 2, 7]}
steps:
  first: {command: 'true'}
  each:
    type: map
    needs: [first]
    iterate_on: sizes
    iterate_as: size
    allow_failures: all
    max_parallel: 1
    branch:
      steps:
        fit:
          command: |
            if [ ${size} = 2 ]; then echo 'too small'; exit 1; fi
            echo "loss=${size}" >> "$DAGMAR_METRICS"
  last: {needs: [each], command: 'echo broken; exit 3'}
"#;

#[test]
fn an_ended_run_has_a_diagram_failures_and_items() {
    on_each_backend(SWEEP, |target| {
        let run = target.start("r", &[]);
        let run_id = || "r".to_owned();
        target.wait(&run);

        let diagram = |folded: &[&str]| {
            let folded = folded.iter().map(|id| (*id).to_owned()).collect();
            target
                .service
                .diagram(&v1::GetDiagramRequest {
                    run_id: run_id(),
                    folded,
                })
                .unwrap()
        };

        let whole = diagram(&[]);
        let [_, each, fit, _] = &whole.nodes[..] else {
            panic!("{whole:?}")
        };
        assert_eq!((&*fit.id, &*fit.path), ("each[*].fit", "each[2].fit"));
        assert_eq!(
            (each.status(), fit.status()),
            (v1::NodeStatus::Succeeded, v1::NodeStatus::Failed)
        );
        assert_eq!(
            each.counts.map(|counts| (counts.succeeded, counts.failed)),
            Some((3, 1))
        );
        assert!(each.is_group && each.start_time.is_some() && each.end_time == fit.end_time);
        assert_eq!(
            (&*whole.edges[0].source, &*whole.edges[0].target),
            ("first", "each")
        );

        let folded = diagram(&["each"]).nodes;
        assert!(folded.len() == 3 && folded[1].is_folded && folded[1].end_time == each.end_time);

        let request = v1::ListFailuresRequest {
            run_id: run_id(),
            page_size: 0,
        };
        let failures = target.service.failures(&request).unwrap().failures;
        let failures = failures.iter().map(|failure| {
            format!(
                "{} ({}) {}: {} {}",
                failure.path, failure.item, failure.reason, failure.error_line, failure.is_handled
            )
        });
        let expected = [
            "last () exit 3: broken false",
            "each[2].fit (2) exit 1: too small true",
        ];
        assert_eq!(failures.collect::<Vec<_>>(), expected);

        let items = |path: &str, order_by: &str, offset| {
            let path = path.to_owned();
            let order_by = order_by.to_owned();
            let request = v1::ListItemsRequest {
                run_id: run_id(),
                path,
                order_by,
                offset,
                ..<_>::default()
            };
            target.service.items(&request)
        };

        let labels = |order_by, offset| {
            let items = items("each", order_by, offset).unwrap().items;
            items
                .into_iter()
                .map(|item| item.label)
                .collect::<Vec<_>>()
                .join(" ")
        };

        assert_eq!(labels("", 0), "2 9 10 7");
        assert_eq!(labels("metric.loss", 0), "7 9 10 2");
        assert_eq!(labels("argument.size", 1), "7 9 10");

        let table = items("each", "", 0).unwrap();
        assert_eq!(
            [table.argument_names, table.metric_names],
            [["size"], ["loss"]]
        );
        assert_eq!(
            (&*table.items[0].step, &*table.items[0].error),
            ("each[2].fit", "too small")
        );
        assert_eq!(items("each", "size", 0).unwrap_err().code, Code::Usage);
        assert_eq!(items("other", "", 0).unwrap_err().code, Code::NotFound);

        let query = TimelineQuery {
            path: "each".into(),
            limit: 3,
            failed_first: true,
            ..<_>::default()
        };
        let rows = target.service.timeline(&run, &query).unwrap().rows;
        let rows: Vec<_> = rows
            .iter()
            .map(|row| (&*row.label, row.is_critical))
            .collect();
        assert_eq!(rows, [("2", false), ("7", true), ("9", false)]);
    });
}

#[test]
fn a_running_item_has_its_latest_metrics() {
    let pipeline = r#"
parameters: {sizes: [1, 2, 3]}
steps:
  each:
    type: map
    iterate_on: sizes
    iterate_as: size
    max_parallel: 1
    branch: {steps: {fit: {command: 'echo loss=5 >> "$DAGMAR_METRICS"; sleep 600'}}}
"#;
    on_each_backend(pipeline, |target| {
        let run = target.start("r", &[]);
        let request = v1::ListItemsRequest {
            run_id: "r".into(),
            path: "each".into(),
            ..<_>::default()
        };
        let table = wait_until("the item has a metric", || {
            target
                .service
                .items(&request)
                .ok()
                .filter(|table| !table.metric_names.is_empty())
        });
        assert_eq!(table.items[0].metrics_json["loss"], "5");
        assert_eq!(
            table.counts.map(|counts| (counts.active, counts.waiting)),
            Some((1, 2))
        );

        let request = v1::GetDiagramRequest {
            run_id: "r".into(),
            folded: Vec::new(),
        };
        let map = target.service.diagram(&request).unwrap().nodes.remove(0);
        assert_eq!((map.counts, map.end_time), (table.counts, None));

        target.dagmar(&["cancel", "r"]);
        target.wait(&run);
    });
}

#[test]
fn a_timeline_of_several_pages_is_complete() {
    const ITEMS: usize = 2_500;
    let pipeline = format!(
        "
parameters: {{numbers: {:?}}}
steps:
  each:
    type: map
    iterate_on: numbers
    iterate_as: number
    branch: {{steps: {{nothing: {{type: stub}}}}}}
",
        Vec::from_iter(0..ITEMS)
    );

    on_each_backend(&pipeline, |target| {
        let run = target.start("r", &[]);
        target.wait(&run);

        let query = TimelineQuery {
            path: "each".into(),
            limit: ITEMS,
            ..TimelineQuery::default()
        };
        let timeline = target.service.timeline(&run, &query).unwrap();
        assert_eq!(timeline.rows.len(), ITEMS);
    });
}

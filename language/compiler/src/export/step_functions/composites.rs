//! Translates composite steps, such as maps, loops and conditionals, to AWS Step Functions.
//!
//! The generated states first find out which frames to run, and then run the section's state
//! machine once for each.

use dagmar_types::graph::{Composite, CompositeMode};
use dagmar_types::ids::CompositeNo;
use serde_json::{Value as Json, json};

use super::states::{ContainerJob, path_expression, quote, retry_rules};
use super::{PathContext, Writer, chain, nest};
use crate::export::frame_suffix;

impl Writer<'_> {
    /// Returns the state machine of the composite step named `step`.
    pub fn composite(&mut self, number: CompositeNo, step: &str, context: &PathContext) -> Json {
        let composite = self.graph.composite(number).clone();
        let bodies: Vec<_> = composite
            .sections()
            .into_iter()
            .map(|body| self.section(body, &PathContext::Frame))
            .collect();
        let entry = self.enter(step, &path_expression(step, context));
        match &composite.mode {
            // Dynamic sections were rejected earlier.
            CompositeMode::Nested { .. }
            | CompositeMode::Parallel { .. }
            | CompositeMode::Dynamic { .. } => self.all_frames(&composite, step, entry, bodies),
            CompositeMode::Map { max_parallel, .. } => {
                self.map_frames(*max_parallel, step, entry, bodies)
            }
            CompositeMode::Conditional { .. } | CompositeMode::Loop { .. } => {
                self.choice(&composite, step, entry, bodies)
            }
        }
    }

    /// Returns a machine that runs each section once, all at the same time.
    fn all_frames(
        &mut self,
        composite: &Composite,
        step: &str,
        entry: (String, Json),
        bodies: Vec<Json>,
    ) -> Json {
        let mut frames = Vec::new();
        let sections = composite.sections().into_iter().zip(bodies);
        for (frame, (section, body)) in (0..).zip(sections) {
            let key = composite.frame_key(frame, section);
            frames.push(self.frame(step, &quote(&frame_suffix(&key)), body));
        }
        let all = json!({ "Type": "Parallel", "Branches": frames, "ResultPath": null });
        chain(vec![
            entry,
            (self.unique_name(&format!("{step}: all")), all),
        ])
    }

    /// Returns a machine that runs the first body for each item, and then the reducer, if any.
    fn map_frames(
        &mut self,
        max_parallel: Option<u32>,
        step: &str,
        entry: (String, Json),
        bodies: Vec<Json>,
    ) -> Json {
        let selected = json!({
            "path.$": "States.Format('{}[{}]', $.path, $$.Map.Item.Value)",
        });
        let mut bodies = bodies.into_iter();
        let each = json!({
            "Type": "Map",
            "ItemsPath": "$.open.frames",
            "ItemSelector": selected,
            "MaxConcurrency": max_parallel.unwrap_or(0),
            "ItemProcessor": bodies.next(),
            "ResultPath": null,
        });

        let mut states = vec![entry];
        states.extend(self.find_frames(step));
        states.push((self.unique_name(&format!("{step}: each")), each));
        if let Some(reducer) = bodies.next() {
            let all = nest(self.frame(step, &quote(&frame_suffix("all")), reducer));
            states.push((self.unique_name(&format!("{step}: all")), all));
        }
        chain(states)
    }

    /// Returns the machine of a conditional or a loop, which run one frame at a time.
    fn choice(
        &mut self,
        composite: &Composite,
        step: &str,
        entry: (String, Json),
        bodies: Vec<Json>,
    ) -> Json {
        let mut states = vec![entry];
        states.extend(self.find_frames(step));
        let find_frames = states[1].0.clone();
        let choose = self.unique_name(&format!("{step}: choose"));
        let none = self.unique_name(&format!("{step}: none"));
        states.push((choose.clone(), json!({ "Type": "Choice", "Default": none })));
        let mut machine = chain(states);

        let frame = "$.open.frames[0]";
        let mut choices =
            vec![json!({ "Variable": "$.open.count", "NumericEquals": 0, "Next": none })];
        for (index, body) in bodies.into_iter().enumerate() {
            let name = self.unique_name(&format!("{step}: frame"));
            let state = if let Some(branch) = composite.branches().get(index) {
                choices.push(json!({ "Variable": frame, "NumericEquals": index, "Next": name }));
                let suffix = quote(&frame_suffix(&branch.name));
                let mut state = nest(self.frame(step, &suffix, body));
                state["End"] = json!(true);
                state
            } else {
                // A loop has no branches. After each iteration, it asks for the next frame.
                choices.push(
                    json!({ "Variable": frame, "NumericGreaterThanEquals": index, "Next": name }),
                );
                let suffix = format!("States.Format('[{{}}]', {frame})");
                let mut state = nest(self.frame(step, &suffix, body));
                state["Next"] = json!(find_frames);
                state
            };
            machine["States"][&name] = state;
        }

        machine["States"][&choose]["Choices"] = choices.into();
        if let Some(choose) = machine["States"][&choose].as_object_mut() {
            choose.remove("End");
        }
        machine["States"][&none] = json!({ "Type": "Succeed" });
        machine
    }

    /// Returns the machine of one frame: it appends the expression `suffix` to the step path, and
    /// then runs `body`.
    fn frame(&mut self, step: &str, suffix: &str, body: Json) -> Json {
        let into = self.enter(
            step,
            &format!("States.Format('{{}}{{}}', $.path, {suffix})"),
        );
        chain(vec![
            into,
            (self.unique_name(&format!("{step}: steps")), nest(body)),
        ])
    }

    /// A state that passes a path to the following states.
    fn enter(&mut self, step: &str, path: &str) -> (String, Json) {
        // A purely literal path is not an expression.
        let (field, path) = match path
            .strip_prefix('\'')
            .and_then(|rest| rest.strip_suffix('\''))
        {
            Some(literal) => ("path", literal.to_owned()),
            None => ("path.$", path.to_owned()),
        };

        let inputs = json!({ field: path });
        (
            self.unique_name(&format!("{step}: path")),
            json!({ "Type": "Pass", "Parameters": inputs }),
        )
    }

    /// The states that determine which frames run: a container writes them to the shared store, to
    /// a new object each time.
    fn find_frames(&mut self, step: &str) -> [(String, Json); 3] {
        let inputs = json!({ "path.$": "$.path", "answer.$": "States.UUID()" });
        let prepare = json!({ "Type": "Pass", "Parameters": inputs });
        let mut query = self.container(ContainerJob::FindFrames { path: "$.path" });
        if let Some(query) = query.as_object_mut() {
            query.remove("End");
        }

        let read = json!({
            "Type": "Task",
            "Resource": "arn:aws:states:::aws-sdk:s3:getObject",
            "Parameters": self.s3_object("frames", "$.answer"),
            "Retry": retry_rules(),
            "ResultSelector": {
                "frames.$": "States.StringToJson($.Body)",
                "count.$": "States.ArrayLength(States.StringToJson($.Body))",
            },
            "ResultPath": "$.open",
        });

        let mut named =
            |suffix: &str, state| (self.unique_name(&format!("{step}: {suffix}")), state);
        [
            named("open", prepare),
            named("ask", query),
            named("frames", read),
        ]
    }
}

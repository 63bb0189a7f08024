import { Loaded, Notice } from "@/components/Feedback";
import { listTopLevelMaps } from "./diagram";
import { Items } from "./Items";
import { RunGraph } from "./RunGraph";
import { RunningSteps } from "./RunningSteps";
import { Timeline } from "./Timeline";
import { useDiagram } from "./use-diagram";

const MAX_MAPS = 3;

export function RunOverview() {
  return (
    <Loaded query={useDiagram()}>
      {(diagram) =>
        diagram ? (
          <>
            <RunGraph diagram={diagram} />
            {listTopLevelMaps(diagram.nodes ?? [])
              .slice(0, MAX_MAPS)
              .map(({ id = "", kind }) => (
                <Items key={id} path={id} kind={kind} />
              ))}
            <RunningSteps path="" />
          </>
        ) : (
          <>
            <Notice>This run has too many steps for a graph.</Notice>
            <Timeline path="" />
          </>
        )
      }
    </Loaded>
  );
}

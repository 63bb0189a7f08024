export interface Series {
  label: string;
  /** Sorted by x. A null value is a gap. */
  points: [x: number, y: number | null][];
  dashed?: boolean;
}

export interface ChartProps {
  title: string;
  series: Series[];
  /** The name of the x axis in the legend, such as "step". */
  xLabel: string;
  /** By default, x is an integer. */
  formatX?: (x: number) => string;
  formatY?: (y: number) => string;
  /** Starts the y axis at 0. */
  fromZero?: boolean;
  /** Called with the x of the point that the user clicks. */
  onSelect?: (x: number) => void;
}

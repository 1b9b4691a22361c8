// Which columns share a chart, and which are shown at first. It follows from the roles of their aggregates. Pure functions.

const WITH_UNIT_OF_FIELD = new Set(["mean", "least", "greatest", "value"]);
const DEFAULT_PANELS = 4;

const scaleOf = (column) => (WITH_UNIT_OF_FIELD.has(column.role) ? `field ${column.field}` : `column ${column.name}`);

/** The columns of a few charts. A mean and its range stand for the other figures of their field. */
export function defaultColumns(columns) {
  const means = new Set(columns.filter(({ role }) => role === "mean").map(({ field }) => field));
  const numbers = columns.filter(({ field, role }) => !(means.has(field) && ["amount", "value", "other"].includes(role)));
  const scales = [...new Set(numbers.map(scaleOf))].slice(0, DEFAULT_PANELS);
  return numbers.filter((column) => scales.includes(scaleOf(column)));
}

/** The column of the solid line in the first chart of some columns. */
export const mainColumn = (columns) => stylesOf(panelsOf(columns, [], -1)[0]).main;

/**
 * The panels of some columns and series: {id, subject, columns, series (joined keys), isCount}. Counts come last.
 * `splitBy` is the position of a key field whose values get panels of their own, or −1.
 */
export function panelsOf(columns, series, splitBy) {
  const scales = [...Map.groupBy(columns, scaleOf).values()];
  const isCount = (group) => group[0].role === "count";
  const subjects = splitBy < 0 ? [null] : [...new Set(series.map(({ key }) => key[splitBy]))];
  const panel = (group, subject) => ({
    id: JSON.stringify([subject, group.map(({ name }) => name)]),
    subject,
    columns: group,
    series: series.filter(({ key }) => subject === null || key[splitBy] === subject).map(({ joined }) => joined),
    isCount: isCount(group),
  });
  const measures = scales.filter((group) => !isCount(group));
  const countSubjects = measures.length ? [null] : subjects;
  return [...subjects.flatMap((subject) => measures.map((group) => panel(group, subject))), ...countSubjects.flatMap((subject) => scales.filter(isCount).map((group) => panel(group, subject)))];
}

const DASHES = [[6, 3], [1.5, 3], [2, 2, 6, 2], [10, 3], [2, 5], [8, 2, 1, 2, 1, 2]];

/** How the columns of a panel are drawn: `main` as a solid line, `band` between two of them, `others` with their dashes. */
export function stylesOf({ columns }) {
  const [low, high] = ["least", "greatest"].map((role) => columns.find((column) => column.role === role));
  const band = low && high && columns.length > 2 ? [low, high] : null;
  const lines = columns.filter((column) => !band?.includes(column));
  const main = lines.find(({ role }) => role === "mean") ?? lines[0];
  return { main, band, others: lines.filter((column) => column !== main).map((column, i) => [column, DASHES[i % DASHES.length]]) };
}

declare namespace Tools {
  type ViewProps = import("../core/router.js").ViewProps;
  type Action = import("../ui/action.js").ActionProps;
  type Column<Row> = import("../ui/table.js").Column<Row>;
}

"""What features build on: configuration, context, the table of operations, controllers and calls."""

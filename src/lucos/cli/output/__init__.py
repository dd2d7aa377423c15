"""How answers look: tables, columns, screens that refresh, and the raw terminal."""

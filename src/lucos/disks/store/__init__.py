"""A host's part in the LUC's image store: it offers chunks, repairs copies and frees room."""

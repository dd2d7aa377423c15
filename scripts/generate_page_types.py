"""Prints the results of all operations as TypeScript, so that `tsc` holds the page to the API."""

from __future__ import annotations

from msgspec import inspect

from lucos.api.requests import REQUESTS


def written(kind: inspect.Type, structs: dict[str, str]) -> str:
    """Adds the structs that it meets to `structs`."""
    match kind:
        case inspect.Metadata():
            return written(kind.type, structs)
        case inspect.StrType() | inspect.BytesType() | inspect.EnumType():
            return "string"
        case inspect.IntType() | inspect.FloatType():
            return "number"
        case inspect.BoolType():
            return "boolean"
        case inspect.NoneType():
            return "null"
        case inspect.UnionType():
            return " | ".join(written(each, structs) for each in kind.types)
        case inspect.CollectionType():
            return f"Array<{written(kind.item_type, structs)}>"
        case inspect.DictType():
            return f"Record<string, {written(kind.value_type, structs)}>"
        case inspect.StructType():
            name = kind.cls.__name__
            if name not in structs:
                structs[name] = ""  # it may contain itself
                fields = (f'"{each.encode_name}": {written(each.type, structs)}' for each in kind.fields)
                structs[name] = "; ".join(fields)
            return name
        case _:
            return "any"


def main() -> None:
    structs: dict[str, str] = {}
    structs["Results"] = "; ".join(
        f"{op}: {written(inspect.type_info(kind.result_type()), structs)}" for op, kind in REQUESTS.items()
    )
    print("declare namespace Luc {")
    for name, fields in structs.items():
        print(f"  interface {name} {{ {fields} }}")
    print("}")


if __name__ == "__main__":
    main()

"""The driver `command`: a program that speaks JSON runs the guests."""

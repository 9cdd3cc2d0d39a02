"""The check notices other words and columns, and ignores what differs between two runs."""

import unittest

from shape import shape

SAMPLE = "NODE  SEQ  SIZE\nn1    998  1.3 MiB\nchain 0a1b2c3d at 2027-01-02T10:00:00.12Z, clients waited 4.9 ms\n"


class ShapeTest(unittest.TestCase):
    def test_values_and_widths_may_differ(self) -> None:
        other = "NODE SEQ SIZE\nn3 1,002 330 B\nchain 12345678 at 2028-11-12T09:30:01Z, clients\nwaited 1.2 s\n"
        self.assertEqual(shape(other), shape(SAMPLE))

    def test_words_and_columns_may_not(self) -> None:
        changes = [("waited", "paused"), ("SEQ  SIZE", "SIZE  SEQ"), ("998", ""), ("MiB", "ms"), ("ms\n", "ms\nok\n")]
        for old, new in changes:
            with self.subTest(old):
                self.assertNotEqual(shape(SAMPLE.replace(old, new)), shape(SAMPLE))

    def test_numbers_about_safety_may_not(self) -> None:
        for text in ["survives {}", '"survives_failures": {}', "survives={}", "{} of 3 voters", "$ echo $?\n{}"]:
            with self.subTest(text):
                self.assertNotEqual(shape(text.format(0)), shape(text.format(1)))

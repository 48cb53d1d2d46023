"""Time zones and cron expressions for simulated schedule edits. The zones differ by up to 25 hours."""

ZONES = ("UTC", "Europe/Berlin", "America/Nuuk", "Pacific/Kiritimati", "Pacific/Pago_Pago", "America/Santiago")
DAILY = ("30 2 * * *", "30 0 * * *", "30 23 * * *", "0 0 * * *", "15 12 * * *", "30 1 * * *")
MIXED = (*DAILY, "0 * * * *", "0 6,18 * * *", "0 */8 * * *", "0 7 * * MON", "0 9 * * MON-FRI")

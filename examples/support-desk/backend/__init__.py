"""The support desk backend. Start reading at app.py."""
